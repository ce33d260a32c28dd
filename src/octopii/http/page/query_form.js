// The form that runs a query. Its queries and their parameters come from the OpenAPI document.
// Arguments and results stay text, because a number of JavaScript would lose the last digits of a large integer.

const QUERY_PATH = "/v1/query/";
const MAX_RESULT_CHARACTERS = 100_000; // a browser takes seconds to lay out much more
let queries = new Map(), latestQuery;

// These elements are created once, so that input and result outlast every refresh, even one that fails.
const queryForm = element("form"), querySummary = element("p", "aside");
const queryResult = withAttributes(element("div"), {"aria-live": "polite"});
const querySection = keyed("query", withAttributes(
  element("section", "", "", element("h2", "", "Run a query"), queryForm, querySummary, queryResult), {id: "query"}));

function setQueries({paths, components}) {
  const resolved = schema => schema.$ref ? components.schemas[schema.$ref.split("/").slice(3).join("/")] ?? {} : schema;
  function typesOf(schema) {
    const {anyOf, type, enum: members} = resolved(schema);
    return anyOf?.flatMap(typesOf) ?? members?.map(member => member === null ? "null" : typeof member) ?? [type ?? "JSON"].flat();
  }
  queries = new Map(Object.entries(paths).filter(([path]) => path.startsWith(QUERY_PATH)).map(([path, {post}]) => {
    const {properties = {}, required = []} = resolved(post.requestBody.content["application/json"].schema);
    const parameters = Object.entries(properties).map(([name, schema]) =>
      ({name, types: [...new Set(typesOf(schema))], isOptional: !required.includes(name)}));
    return [path, {path, parameters, summary: post.summary ?? ""}];
  }));
  showQueryForm();
}

const chosenQuery = () => queries.get(queryForm.querySelector("select")?.value) ?? queries.values().next().value;

function showQueryForm() {
  const query = chosenQuery();
  querySection.hidden = !query;
  if (!query) return;
  const options = [...queries.keys()].map(path => new Option(oneLine(decodeURIComponent(path.slice(QUERY_PATH.length))), path));
  // The inputs have no `name`, which would hide the form's own property of that name.
  const inputs = query.parameters.map(({name, types, isOptional}) => keyed(`${query.path} ${name}`, element("label", "", name,
    withAttributes(element("input"), {placeholder: types.join(" or ") + (isOptional ? ", optional" : ""), autocomplete: "off", autocapitalize: "off", spellcheck: false}))));
  patch(queryForm, [element("label", "", "Query", element("select", "", "", ...options)), ...inputs, keyed("run", element("button", "primary", "Run"))]);
  queryForm.querySelector("select").value = query.path;
  querySummary.textContent = oneLine(query.summary);
}

// A string needs no quotes. Any other input that is not JSON is sent as a string too, and the node says what it expects.
function argumentJson(text, types) {
  if (!text && types.includes("null")) return "null";
  if (types.every(type => type === "string" || type === "null")) return JSON.stringify(text);
  try {
    JSON.parse(text);
    return text;
  } catch {
    return JSON.stringify(text);
  }
}

// Indents compact JSON, which may have been cut off anywhere.
function indented(json) {
  let depth = 0;
  const newLine = () => `\n${"  ".repeat(depth)}`;
  return json.replace(/"(?:[^"\\]|\\.)*"?|\[\]|\{\}|[[\]{},:]/g, token => {
    if (token === "[" || token === "{") { depth++; return token + newLine(); }
    if (token === "]" || token === "}") { depth--; return newLine() + token; }
    return token === "," ? token + newLine() : token === ":" ? ": " : token;
  });
}

function resultParts(json) {
  const text = json.startsWith('"') ? JSON.parse(json) || json : indented(json.slice(0, MAX_RESULT_CHARACTERS + 1));
  const note = text.length > MAX_RESULT_CHARACTERS ? `Only the first ${count(MAX_RESULT_CHARACTERS)} characters are shown.` : "";
  return [textSection("Result", text.slice(0, MAX_RESULT_CHARACTERS)), element("p", "aside", note)];
}

queryForm.addEventListener("change", ({target}) => {
  if (!target.matches("select")) return;
  latestQuery = undefined;
  queryResult.replaceChildren();
  showQueryForm();
});

queryForm.addEventListener("submit", async event => {
  event.preventDefault();
  event.stopPropagation(); // the other forms are filters, which go into the URL
  const {path, parameters} = chosenQuery(), inputs = queryForm.querySelectorAll("input");
  const members = parameters.flatMap(({name, types, isOptional}, at) =>
    isOptional && !inputs[at].value ? [] : [`${JSON.stringify(name)}:${argumentJson(inputs[at].value, types)}`]);
  queryResult.replaceChildren(element("p", "aside", "Running…"));
  const running = latestQuery = request(path.slice(1), {body: `{${members.join(",")}}`, isRaw: true});
  const parts = await running.then(resultParts).catch(error =>
    [alertBox("The query has failed.", manyLines(String(error.problem?.detail ?? error.message)), "warning bad")]);
  if (running === latestQuery) queryResult.replaceChildren(...parts);
});
