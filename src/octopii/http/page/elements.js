// Builds and updates elements. Text is always a text node, so nothing that a node sends can become markup.

const $ = id => document.getElementById(id);

function element(name, className, text, ...children) {
  const made = document.createElement(name);
  if (className) made.className = className;
  if (text) made.textContent = text;
  made.append(...children);
  return made;
}

function withAttributes(made, attributes) {
  for (const [name, value] of Object.entries(attributes)) made.setAttribute(name, value);
  return made;
}

// `patch` recognises an element by its key, wherever it has moved to.
const keyed = (key, made) => withAttributes(made, {"data-key": key});

// Makes the children of `parent` equal to `wanted`, and keeps those that stay. So focus, selection and input survive.
function patch(parent, wanted) {
  const keyOf = node => node.dataset?.key, keys = new Set(wanted.map(keyOf));
  for (const old of [...parent.childNodes]) if (keyOf(old) !== undefined && !keys.has(keyOf(old))) old.remove();
  wanted.forEach((node, at) => {
    const old = parent.childNodes[at];
    if (!old || keyOf(old) !== keyOf(node)) parent.insertBefore(node, old ?? null);
    else if (old.nodeName !== node.nodeName) old.replaceWith(node);
    else if (old.isEqualNode(node)) return;
    else if (old instanceof Text) old.data = node.data;
    else {
      for (const name of old.getAttributeNames()) if (!node.hasAttribute(name)) old.removeAttribute(name);
      for (const {name, value} of node.attributes) if (old.getAttribute(name) !== value) old.setAttribute(name, value);
      patch(old, [...node.childNodes]);
    }
  });
  while (parent.childNodes.length > wanted.length) parent.lastChild.remove();
}

// The query of a URL, without the parameters that are empty.
function queryText(parameters) {
  const text = String(new URLSearchParams(Object.entries(parameters).filter(([, value]) => value)));
  return text && `?${text}`;
}

const link = (text, view, parameters = {}, className = "") =>
  withAttributes(element("a", className, text), {href: `#/${view}${queryText(parameters)}`});

const cell = (content, className = "", note = "") => element("td", className, "", content, element("small", "", "", note));
const rowName = (content, ...notes) =>
  withAttributes(element("th", "", "", content, ...notes.map(note => element("small", "", "", note))), {scope: "row"});

// Each row is its key, followed by its cells.
function table(headings, rows, className = "") {
  for (const [, ...cells] of rows) cells.forEach((one, at) => { if (headings[at]) one.dataset.heading = headings[at]; });
  return element("table", className, "",
    element("thead", "", "", element("tr", "", "", ...headings.map(text => element("th", "", text)))),
    element("tbody", "", "", ...rows.map(([key, ...cells]) => keyed(key, element("tr", "", "", ...cells)))));
}

const facts = pairs => pairs.map(([name, value]) => keyed(name, element("div", "", "", element("dt", "", name), element("dd", "", "", value))));
const alertBox = (title, text = "", className = "warning") => element("div", className, "", element("b", "", title), text);
