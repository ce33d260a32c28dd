// The views of jobs and workers. `navigation.js` says what a view has.

const STATES = ["queued", "delayed", "running", "succeeded", "failed", "cancelled"], PAGE_JOBS = 50;
const badge = state => element("i", `badge ${state}`, capital(state));
const queueNames = () => (jobs?.queues ?? []).map(queue => queue.name).filter(name => name !== OTHER_QUEUES);

function stateTabs({state = "", queue, task}, counts) {
  const tabs = ["", ...STATES].map(each => {
    const made = link(capital(each || "all"), "jobs", {state: each, queue, task});
    if (counts) made.append(" ", element("span", "", count(each ? counts[each] : STATES.reduce((sum, one) => sum + counts[one], 0))));
    return each === state ? withAttributes(made, {"aria-current": "true"}) : made;
  });
  return keyed("tabs", withAttributes(element("nav", "tabs", "", ...tabs), {"aria-label": "States"}));
}

function listButtons({state, queue, task}, found) {
  const verbs = Object.keys(JOB_ACTIONS).filter(verb => JOB_ACTIONS[verb].states.includes(state) && found?.counts[state] !== 0);
  const buttons = verbs.map(verb => actionButton(`${capital(verb)} all`, {verb, state, queue, task}));
  const verb = isPaused(queue, found) ? "resume" : "pause";
  return queue ? [...buttons, keyed("queue", actionButton(`${capital(verb)} queue`, {verb, queue}))] : buttons;
}

const isPaused = (queue, found) => found?.is_paused ?? jobs?.queues.find(each => each.name === queue)?.is_paused;

function jobRow(job, {state, task}) {
  const error = job.error && job.state !== "succeeded" ? [element("span", "clamped", oneLine(job.error))] : [];
  return [
    job.id, rowName(link(oneLine(job.task), "job", {id: job.id}), `Job ${job.id}`, ...error),
    cell(link(oneLine(job.queue), "jobs", {state, queue: job.queue, task}, "clamped")),
    cell(badge(job.state), "", job.due_at ? `due ${relative(job.due_at)}` : relative(job.changed_at)), cell(count(job.attempts), job.attempts ? "" : "none"),
    element("td", "actions", "", element("div", "buttons", "", ...jobButtons(job))),
  ];
}

function whyNoJobs({state = "", queue, task, before}, counts) {
  if (task && STATES.every(each => !counts[each])) {
    return `No job${queue ? " of this queue" : ""} has a task named ${oneLine(task)}. The filter needs the full name, which usually begins with the module.`;
  }
  return `There are no ${before ? "older " : ""}${state} jobs ${queue || task ? describeFilter({queue, task}) : ""}`.trim() + ".";
}

const jobsView = {
  title: () => "Jobs",
  command: ({state, queue, task}) => commandLine("job list", {state, queue, task}),
  head: (parameters, found) => [
    heading("Jobs", listButtons(parameters, found)),
    keyed("forms", element("div", "forms", "",
      filterForm("jobs", {queue: ["Queue", queueNames()], task: ["Task", [...new Set(found?.jobs.map(job => job.task))]]}, parameters, {state: parameters.state}),
      filterForm("job", {id: ["Job id", []]}, {}, {}, "Find"))),
    ...isPaused(parameters.queue, found) ? [keyed("paused", alertBox("This queue is paused.", "None of its jobs starts until you resume it."))] : [],
    stateTabs(parameters, found?.counts),
  ],
  // One request looks at a limited number of jobs, so a filter that few of them match takes several.
  async load({state, queue, task, before}, read) {
    const found = [];
    for (let next = before; ;) {
      const page = await read("v1/jobs", {state, queue, task, before: next, limit: PAGE_JOBS - found.length});
      found.push(...page.jobs);
      const total = (state ? [state] : STATES).reduce((sum, each) => sum + page.counts[each], 0);
      next = found.length < total ? page.next : 0;
      if (!next || found.length === PAGE_JOBS) return {...page, jobs: found, next};
    }
  },
  body: (parameters, found) => [
    listCard(["Task", "Queue", "State", "Attempts", ""], found.jobs.map(job => jobRow(job, parameters)), "jobs", whyNoJobs(parameters, found.counts)),
    pager("jobs", parameters, "before", found.next, ["Newest", "Older"]),
  ],
};

function jobFacts(job) {
  const date = text => text && element("span", "", relative(text), element("small", "", exactDates.format(new Date(text))));
  return [
    ["State", element("span", "", "", badge(job.state), element("small", "", exactDates.format(new Date(job.changed_at))))],
    ["Task", link(oneLine(job.task), "jobs", {task: job.task})], ["Queue", link(oneLine(job.queue), "jobs", {queue: job.queue})],
    ["Attempts", count(job.attempts)], ["Worker", job.worker && oneLine(job.worker)],
    ["Enqueued", date(job.enqueued_at)], ["Started", date(job.started_at)], ["Due", date(job.due_at)],
    ["Expires", date(job.expires_at)], ["Scheduled", date(job.scheduled_at)],
    ["Priority", job.priority && count(job.priority)], ["Postponements", job.postponements && count(job.postponements)],
    ["Key", job.key && oneLine(job.key)], ["Idempotency key", job.idempotency_key && oneLine(job.idempotency_key)],
  ].filter(([, value]) => value);
}

function whyWaiting(job) {
  if (!["queued", "delayed"].includes(job.state)) return [];
  const reason = job.is_paused ? ["Its queue is paused.", "The job does not start until you resume the queue."]
    : !job.workers ? ["No worker has its task.", "Start one with octopii worker."]
    : job.waits_for && [`It waits for the ${job.waits_for} of its task.`];
  return reason ? [keyed("waiting", alertBox(...reason))] : [];
}

// People paste an id with what stands around it, such as "Job 17".
const jobId = ({id = ""}) => id.match(/^\D*(\d+)\D*$/)?.[1] ?? id;

const jobView = {
  tab: "jobs",
  title: parameters => `Job ${oneLine(jobId(parameters))}`,
  command: parameters => commandLine("job show", {}, jobId(parameters)),
  head: (parameters, job) => [heading(jobView.title(parameters), job ? jobButtons(job) : [])],
  async load(parameters, read) {
    const id = jobId(parameters);
    if (!/^\d+$/.test(id)) throw new Error("The id of a job is a whole number.");
    return read(`v1/job/${id}`);
  },
  body: (_, job) => [
    ...whyWaiting(job), ...job.state === "failed" ? [keyed("error", alertBox("This job has failed.", manyLines(job.error), "warning bad"))] : [],
    keyed("facts", element("dl", "card thirds", "", ...facts(jobFacts(job)))),
    ...[["Arguments", job.arguments_text], ["Result", job.state === "succeeded" && job.result_text],
      ["Last error", job.state !== "failed" && job.error], ["Traceback", job.traceback]]
      .filter(([, text]) => text).map(([title, text]) => textSection(title, text.trimEnd(), title === "Traceback")),
  ],
};

const workerRow = (worker, at) => [
  `${at} ${worker.name}`, rowName(oneLine(worker.name)),
  cell(shortList(worker.queues.map(queue => link(oneLine(queue), "jobs", {queue})), worker.queue_count)),
  cell(shortList(worker.tasks.map(task => link(oneLine(task), "jobs", {task})), worker.task_count)),
  cell(shortList(worker.jobs.map(id => link(String(id), "job", {id})), worker.job_count)),
];

function whyNoWorkers({queue}, found) {
  if (found.count) return "There are no further workers.";
  return queue ? `No worker serves the queue ${quoted(queue)}.` : "There are no workers. Start one with octopii worker.";
}

const workersView = {
  title: () => "Workers",
  command: ({queue}) => commandLine("job workers", {queue}),
  head: parameters => [heading("Workers"), filterForm("workers", {queue: ["Queue", queueNames()]}, parameters)],
  load: ({queue, after}, read) => read("v1/workers", {queue, after}),
  body: (parameters, found) => [
    listCard(["Worker", "Queues", "Tasks", "Running jobs"], found.workers.map(workerRow), "lists", whyNoWorkers(parameters, found)),
    pager("workers", parameters, "after", found.next, ["First", "Next"], found.count && plural(found.count, "worker", "workers")),
  ],
};
