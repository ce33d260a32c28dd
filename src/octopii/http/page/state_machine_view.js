// The view of the user's state machine. `navigation.js` says what a view has.

const RATE_SECONDS = 60; // long enough to include a rare command
const CATCH_ALL = new Map([["apply", "commands"], ["query", "queries"]]);
let readings = [], describedProgram;

// Keeps the readings that the rates are computed from. After a restart, the counts begin again.
function addReading(found) {
  const last = readings.at(-1);
  const continues = last?.node === found.node && last.monotonic_seconds < found.monotonic_seconds
    && found.methods.every(({name, calls}, at) => name === last.methods[at]?.name && calls >= last.methods[at].calls);
  readings = [...continues ? readings : [], found].filter(each => each.monotonic_seconds >= found.monotonic_seconds - RATE_SECONDS);
}

// The rates are NaN until there are two readings.
function withRates(found) {
  const [first] = readings, elapsed = found.monotonic_seconds - first.monotonic_seconds;
  return found.methods.map((method, at) => ({
    ...method, rate: (method.calls - first.methods[at].calls) / elapsed, share: (method.seconds - first.methods[at].seconds) / elapsed,
  }));
}

const figure = (value, unit = "") =>
  cell(Number.isNaN(value) ? "–" : (value > 0 && value < .1 ? "< 0.1" : rounded(value)) + unit, value ? "" : "none");

function methodTables(methods, prefix, catchAllWord) {
  return ["command", "query"].flatMap(kind => {
    const rows = methods.filter(method => method.kind === kind).map(({name, calls, failures, rejections = 0, seconds, rate, share}) => {
      const own = name.slice(prefix.length), unexpected = failures - rejections;
      return [
        name, rowName(CATCH_ALL.has(own) ? `${catchAllWord} ${CATCH_ALL.get(own)}` : oneLine(own)),
        figure(rate), figure(100 * share, " %"), cell(count(calls), calls ? "" : "none"),
        cell(count(rejections), rejections ? "" : "none"), cell(count(unexpected), unexpected ? "attention" : "none"),
        figure(1000 * seconds / calls, " ms"),
      ];
    });
    const headings = [capital(kind), "Per second", "Share of time", "Calls", "Rejections", "Other failures", "Mean time"];
    return rows.length ? [keyed(kind, element("div", "card", "", table(headings, rows, "figures")))] : [];
  });
}

function partSection({prefix, class_name, kind, fields}, methods, title = prefix && `${prefix} ${class_name}`) {
  const sizes = Object.entries(fields).map(([name, items]) => [name, items === null ? "–" : plural(items, "item", "items")]);
  // Every state machine has these rows, but few use them.
  const isUnused = ({name, calls}) => !calls && (name === "compact" || (kind === "typed" && CATCH_ALL.has(name)));
  const cards = [
    ...sizes.length ? [keyed("fields", element("dl", "card", "", ...facts(sizes)))] : [],
    ...methodTables(methods.filter(method => !isUnused(method)), prefix, kind === "typed" ? "Other" : "All"),
    ...kind === "sql" ? [keyed("sql", element("p", "aside", "To see the tables and run statements, use octopii sql."))] : [],
  ];
  return keyed(`part ${prefix}`, element("section", "part", "", ...title && cards.length ? [element("h2", "", oneLine(title))] : [], ...cards));
}

function stateWarnings(status) {
  if (!status) return [];
  const [title, text] = status.failure ? ["has halted", "It applies no commands, so these numbers do not change. The overview says why."]
    : !["active", "unnamed"].includes(status.deploy.state) ? ["is a standby", "It passes calls on. A node with the active program has the numbers."]
    : !status.caught_up ? ["is catching up", "Its state may be older than that of the cluster."] : [];
  return title ? [keyed("state", alertBox(`Node ${status.id} ${title}.`, text))] : [];
}

// Otherwise the zeros of a follower would read as if nobody sent queries, or as if none failed.
function whereQueriesCount({id, leader} = {}) {
  if (!leader || leader === id) return [];
  const text = `Node ${id} counts every command, but only the queries that it has run itself. Clients send theirs to the leader, so the page of node ${leader} has them.`;
  return [keyed("queries", element("p", "aside lead", text))];
}

const isComposite = found => Boolean(found.parts[0].prefix);

const stateMachineView = {
  title: () => "State machine",
  command: () => "octopii call --help",
  head: (_, found) => [heading(!found ? "State machine" : isComposite(found) ? "Composite state machine" : oneLine(found.parts[0].class_name))],
  async load(_, read) {
    const found = await read("v1/state-machine");
    await firstStatus;
    const program = JSON.stringify([samples.at(-1)?.state_machine.code, found.methods.map(method => method.name)]);
    if (program !== describedProgram) setQueries(await request("v1/openapi.json"));
    describedProgram = program;
    addReading(found);
    return {...found, methods: withRates(found)};
  },
  body(_, found) {
    const isIn = (part, method) => method.name.startsWith(part.prefix);
    const rest = found.methods.filter(method => !found.parts.some(part => isIn(part, method)));
    return [
      ...stateWarnings(samples.at(-1)), ...whereQueriesCount(samples.at(-1)),
      ...found.parts.map(part => partSection(part, found.methods.filter(method => isIn(part, method)))),
      ...isComposite(found) ? [partSection({prefix: "", kind: "typed", fields: {}}, rest, "The composite itself")] : [],
      keyed("note", element("p", "aside",
        `Rates and shares cover up to ${RATE_SECONDS} s while this view is open. The other columns count from the start of node ${found.node}.`)),
      querySection,
    ];
  },
};
