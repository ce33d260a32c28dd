// The views of locks and keys. `navigation.js` says what a view has.

const WHOLE_VALUE = 1 << 20; // characters, enough for any value

function lockRow(lock) {
  const clients = (list, total) => cell(shortList(
    list.map(({name, token}) => element("span", "", oneLine(name), element("small", "", `token ${token}`))), total));
  const kind = {semaphore: `Semaphore for ${count(lock.limit)}`, sql: "Lock of SQL's writers"}[lock.kind] ?? capital(oneLine(lock.kind));
  return [
    `${lock.kind} ${lock.name}`, rowName(oneLine(lock.name), kind),
    clients(lock.holders, lock.holder_count), clients(lock.waiters, lock.waiter_count),
  ];
}

function whyNoLocks({prefix, start}) {
  if (start) return "There are no further locks.";
  return `No lock, semaphore or election ${prefix ? `whose name begins with ${quoted(prefix)} ` : ""}is in use.`;
}

const locksView = {
  title: () => "Locks and elections",
  command: () => commandLine("locks"),
  head: parameters => [heading("Locks and elections"), filterForm("locks", {prefix: ["Name or prefix", []]}, parameters)],
  load: ({prefix, start}, read) => read("v1/locks", {prefix, start}),
  body: (parameters, found) => [
    listCard(["Name", "Held by", "Waiting, in order"], found.locks.map(lockRow), "lists", whyNoLocks(parameters)),
    pager("locks", parameters, "start", found.next, ["First", "Next"], found.count && `${count(found.count)} in use${parameters.prefix ? " under all names" : ""}`),
  ],
};

const valueSize = item => `${bytes(item.size_bytes)}${item.encoding === "hex" ? ", in hexadecimal digits" : ""}`;

const keyRow = item => [
  item.key, rowName(link(oneLine(item.key), "key", {name: item.key})),
  cell(element("code", "clamped", oneLine(item.preview) + (item.is_whole ? "" : "…")), "", valueSize(item)),
];

const keysView = {
  title: () => "Keys",
  command: ({prefix}) => commandLine("kv range", {}, ...prefix ? [prefix] : []),
  head: parameters => [heading("Keys"), filterForm("keys", {prefix: ["Prefix", []]}, parameters)],
  load: ({prefix, start}, read) => read("v1/keys", {prefix, start}),
  body: (parameters, found) => [
    listCard(["Key", "Value"], found.keys.map(keyRow), "lists",
      parameters.start ? "There are no further keys." : parameters.prefix ? `No key begins with ${quoted(parameters.prefix)}.` : "There are no keys."),
    pager("keys", parameters, "start", found.next, ["First", "Next"]),
  ],
};

const keyView = {
  tab: "keys",
  title: () => "Key",
  command: ({name = ""}) => commandLine("kv get", {}, name),
  head: () => [heading("Key")],
  // A key is the first of those that begin with it. In a path, a browser would change keys such as "..".
  async load({name = ""}, read) {
    const [item] = (await read("v1/keys", {prefix: name, limit: 1, preview: WHOLE_VALUE})).keys;
    if (item?.key !== name) throw new Error(`There is no key ${oneLine(name)}.`);
    return item;
  },
  body: (_, item) => [
    keyed("facts", element("dl", "card thirds", "", ...facts([["Name", oneLine(item.key)], ["Revision", String(item.revision)], ["Size", valueSize(item)]]))),
    textSection("Value", item.preview),
  ],
};
