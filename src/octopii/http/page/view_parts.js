// The parts that views have in common.

const heading = (text, buttons = []) => keyed("heading", element("div", "heading", "",
  withAttributes(element("h1", "", text), {tabindex: -1}), element("div", "buttons", "", ...buttons)));

// `fields` has the label and the suggestions of each parameter. `kept` are the parameters that stay as they are.
function filterForm(view, fields, parameters, kept = {}, verb = "Filter") {
  const labels = Object.entries(fields).map(([name, [label, suggestions]]) => element("label", "", label,
    withAttributes(element("input"), {name, value: parameters[name] ?? "", list: `${name}-names`, autocomplete: "off", autocapitalize: "off", spellcheck: false}),
    withAttributes(element("datalist", "", "", ...suggestions.map(value => withAttributes(element("option"), {value}))), {id: `${name}-names`})));
  const clear = Object.keys(fields).some(name => parameters[name]) ? [link("Clear", view, kept)] : [];
  const form = element("form", "", "", ...labels, element("button", "", verb), ...clear);
  return keyed(verb, withAttributes(form, {role: "search", "data-view": view, "data-kept": JSON.stringify(kept)}));
}

const listCard = (headings, rows, className, emptyText) =>
  keyed("list", element("div", "card", "", rows.length ? table(headings, rows, className) : element("p", "empty", emptyText)));

// `cursor` is the parameter that says where a page begins.
const pager = (view, parameters, cursor, next, [firstText, nextText], note = "") => keyed("pager", element("div", "pager", "",
  element("span", "", note || ""),
  ...parameters[cursor] ? [keyed("first", link(firstText, view, {...parameters, [cursor]: ""}))] : [],
  ...next ? [keyed("next", link(nextText, view, {...parameters, [cursor]: next}))] : []));

function shortList(items, total) {
  const more = total > items.length ? [element("li", "none", `and ${count(total - items.length)} more`)] : [];
  return total ? element("ul", "", "", ...items.map(item => element("li", "", "", item)), ...more) : element("span", "none", "–");
}

// A long text scrolls, and so do lines that are not wrapped, also with the keyboard.
function textSection(title, text, keepsLines = false) {
  const box = element("pre", keepsLines ? "card unwrapped" : "card", manyLines(text));
  return keyed(title, element("section", "", "", element("h2", "", title), withAttributes(box, {tabindex: 0})));
}
