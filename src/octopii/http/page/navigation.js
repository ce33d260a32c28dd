// Shows the view that the URL names after "#/", and keeps it up to date. A view has:
//
//   title(parameters)          the title of the window
//   head(parameters, found)    the elements above the data; `found` is undefined while there are none
//   load(parameters, read)     gets the data with `read(path, parameters)`
//   body(parameters, found)    the elements for the data
//   command(parameters)        the command to use instead, for those who may not read

const VIEWS = new Map(Object.entries({state: stateMachineView, jobs: jobsView, job: jobView, workers: workersView, locks: locksView, keys: keysView, key: keyView}));
const REFRESH_MILLISECONDS = 2000; // for each request that the view takes, so that a long search adds no more load
const OVERDUE_MILLISECONDS = 3000; // without a majority, a node takes its whole timeout to answer
let shown = {}, latestLoad, refreshTimer;

function showView(found, error, waitText = "Loading…") {
  const {view, parameters} = shown;
  const body = error?.isDenied ? [keyed("denied", element("div", "card denied", "",
    element("h2", "", "Use the command line to see this"), element("p", "", error.message), commandBox(view.command(parameters))))]
    : error ? [keyed("error", withAttributes(alertBox("This cannot be shown.", error.message, "warning bad"), {role: "alert"}))]
    : found ? view.body(parameters, found) : [keyed("loading", element("p", "card empty", waitText))];
  patch($("view"), [...view.head(parameters, found), ...body]);
}

async function refreshView() {
  clearTimeout(refreshTimer);
  const load = latestLoad = {requests: 0}, {view, parameters} = shown;
  if (!view) return;
  async function read(path, given = {}) {
    if (load !== latestLoad) throw new Error("Another view is shown.");
    if (load.requests++ && !shown.isLoaded) showView(undefined, undefined, "Searching…");
    const warning = setTimeout(() => { if (load === latestLoad) $("overdue").hidden = false; }, OVERDUE_MILLISECONDS);
    return request(path + queryText(given)).finally(() => clearTimeout(warning));
  }
  const [found, error] = await view.load(parameters, read).then(found => [found], error => [undefined, error]);
  if (error?.isDenied) await firstStatus; // which has the addresses for the command
  if (load !== latestLoad) return;
  shown.isLoaded = true;
  $("overdue").hidden = true;
  showView(found, error);
  if (!error?.isDenied) refreshLater(REFRESH_MILLISECONDS * Math.max(1, load.requests));
}

// Rows must not move away while the user selects their text, or answers a question about one.
function refreshLater(delay) {
  refreshTimer = setTimeout(() => {
    const selection = getSelection(), isSelecting = !selection.isCollapsed && $("view").contains(selection.anchorNode);
    if (document.hidden || dialog.open || isSelecting) refreshLater(REFRESH_MILLISECONDS);
    else refreshView();
  }, delay);
}

// When the element with the focus is gone, the keyboard goes on from the heading.
function keepFocusInView() {
  if (!document.activeElement.closest("header, #view")) $("view").querySelector("h1")?.focus({preventScroll: true});
}

function navigate(event) {
  const [, name = "", query = ""] = location.hash.match(/^#\/(\w*)\??(.*)$/s) ?? [];
  const view = VIEWS.get(name), isOther = view !== shown.view;
  shown = {view, parameters: Object.fromEntries([...new URLSearchParams(query)].filter(([, value]) => value))};
  dialog.close();
  notify("");
  $("overview").hidden = Boolean(view);
  $("view").hidden = !view;
  $("overdue").hidden = true;
  for (const tab of document.querySelectorAll("header nav a")) {
    tab.ariaCurrent = tab.hash === `#/${view ? view.tab ?? name : ""}` ? "page" : null;
  }
  if (isOther) $("view").replaceChildren();
  if (view) {
    document.title = `${view.title(shown.parameters)} · Octopii`;
    showView();
    for (const form of $("view").querySelectorAll("[role=search]")) form.reset();
    if (event) keepFocusInView();
  } else if (samples.length || failure) showOverview();
  refreshView();
}

$("view").addEventListener("submit", event => {
  event.preventDefault();
  const {view, kept} = event.target.dataset;
  location.hash = `#/${view}${queryText({...JSON.parse(kept), ...Object.fromEntries(new FormData(event.target))})}`;
});
addEventListener("hashchange", navigate);
const firstStatus = poll();
navigate();
