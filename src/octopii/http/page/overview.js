// The overview: what `v1/status` and `v1/jobs/status` say, which anyone may read.

const INTERVAL = 1000, STATUS_SECONDS = 2, LATE_SAMPLES = 3, OLD_JOBS_SECONDS = 5, NAMED_TASKS = 3, OTHER_QUEUES = "(others)";
const HOLD_BACK = "Do not restart another node yet.";
let samples = [], heardAt = 0, failure = "", jobs; // `jobs` is null if the node has not reported them

// --- the cluster ------------------------------------------------------------------------------------------------

const newestApplied = status => Math.max(...Object.values(status.members).map(member => member.connected ? member.applied_index : 0));

function members(status) {
  // Under load, every member lacks the newest entries. So it is late only if it lacks some of an earlier sample.
  const end = samples.length > 1 ? newestApplied(samples[Math.max(0, samples.length - 1 - LATE_SAMPLES)]) : 0;
  const newest = newestApplied(status);
  return Object.entries(status.members).map(([id, member]) => {
    const away = !member.connected, silent = member.readiness === "silent";
    const lag = away ? member.lag ?? 0 : newest - member.applied_index;
    const isUnheard = silent && !member.applied_index; // its index is unknown, not 0
    const late = !away && !isUnheard && !standsBy(status, member) && lag > 0 && member.applied_index < end;
    const halted = !away && Boolean(member.halted_at), sick = member.fitness === "sick";
    return {
      id: Number(id), ...member, lag, away, late, halted, sick, leads: Number(id) === status.leader && !away, standsBy: standsBy(status, member),
      isCatchingUp: member.readiness === "catching_up", unready: member.readiness === "not_ready", silent,
    };
  });
}

const listing = new Intl.ListFormat("en-GB");
const subject = (list, one, many) => list.length > 1 ? `Nodes ${listing.format(list.map(member => String(member.id)))} ${many}` : `Node ${list[0].id} ${one}`;
const waitsFor = member => `waits for its ${member.waits_for.replace("_", " ")}`;

const standsBy = (status, member) => Boolean(status.deploy.active_program && member.program && member.program !== status.deploy.active_program);

// How far a deploy is; null if all members run the active program.
function describeRollout(status, all) {
  const {state, active_program: active, held_for: next} = status.deploy, others = all.filter(member => standsBy(status, member));
  if (!others.length) return null;
  const running = all.filter(member => member.program === active).length;
  if (state === "waiting" || !running) return ["The deploy waits", `No member with the active program ${active} answers.`];
  if (next && next !== active) return ["Switching the program", `Commands wait while ${next} loads the state.`];
  const awaited = all.filter(hasTrouble);
  const rest = awaited.length ? `${subject(awaited, "is", "are")} not ready. ${HOLD_BACK}` : "All nodes are ready, and standbys pass their calls on.";
  return ["A deploy is in progress", `The active program ${active} runs on ${running} of ${all.length} nodes. ${rest}`];
}

// The value of --cluster, so that a copied command reaches this cluster and no other.
const clusterAddresses = () => Object.values(samples.at(-1)?.members ?? {}).map(member => member.address).join(",");

function describe(status, all) {
  const leader = all.find(member => member.leads), away = all.filter(member => member.away);
  const late = all.filter(member => member.late), voters = all.filter(member => member.role === "voter");
  const reached = voters.filter(member => !member.away).length;
  if (status.refused) return ["This node was refused", status.refused];
  if (status.cluster_halted) return ["The cluster has halted", "No member applies commands."];
  if (!all.length) return ["No cluster yet", "This node waits for the other initial members."];
  if (2 * reached <= voters.length)
    return ["No majority", `Only ${reached} of ${voters.length} voters can be reached. Start the others to continue.`];
  if (!leader) return ["Waiting for a leader", away.length ? `${subject(away, "does", "do")} not respond.` : "An election takes about a second."];
  const leads = `Node ${leader.id} leads.`, rollout = describeRollout(status, all);
  if (rollout && !status.failure) return rollout;
  if (away.length)
    return [`${subject(away, "does", "do")} not respond`, `${leads} The cluster continues with ${reached} of ${voters.length} voters.`];
  const halted = all.filter(member => member.halted), sick = all.filter(member => member.sick);
  if (halted.length)
    return [`${subject(halted, "has", "have")} halted`, halted.length > 1 ? "They do not apply commands. octopii status says why." : "It does not apply commands. The other nodes continue."];
  if (sick.length)
    return [`${subject(sick, "is", "are")} sick`, [leads, ...sick.map(member => `Node ${member.id} ${waitsFor(member)}.`)].join(" ")];
  if (status.failure) return [`Node ${status.id} has halted`, "It does not apply commands. The other nodes continue."];
  const catchingUp = all.filter(member => member.isCatchingUp), unready = all.filter(member => member.unready);
  if (catchingUp.length) return [`${subject(catchingUp, "is", "are")} catching up`, `${leads} ${HOLD_BACK}`];
  const silent = all.filter(member => member.silent);
  if (silent.length) return [`${subject(silent, "is", "are")} silent`, `${leads} Node ${status.id} is connected, but has had no message lately. ${HOLD_BACK}`];
  if (late.length) return [`${subject(late, "is", "are")} behind`, `${leads} ${HOLD_BACK}`];
  const reason = status.not_ready.length ? `Node ${status.id} says: ${oneLine(status.not_ready[0])}.` : "The reason is on the page of that node.";
  if (unready.length) return [`${subject(unready, "is", "are")} not ready`, `${leads} ${reason} ${HOLD_BACK}`];
  if (Object.keys(status.warnings).length) return [`Node ${status.id} needs attention`, leads];
  return [["The node is running", "Both nodes are in sync"][all.length - 1] ?? `All ${all.length} nodes are in sync`, leads];
}

// The text of a warning says what happened, then what to do. If it has several lines, the first says what happened.
function warning([key, text]) {
  const at = text.search(text.includes("\n") ? /\n/ : /[;:] (?!.*[;] )/), bad = ["apply", "cluster", "refused", "deploy"].includes(key);
  const title = at > 0 ? text.slice(0, at) : text, rest = at > 0 ? text.slice(at + 1).trimStart() : "";
  return alertBox(sentence(oneLine(title)), sentence(manyLines(rest)), bad ? "warning bad" : "warning");
}

// What keeps a member from being in sync; empty if nothing does, or if nothing is known.
function describeTrouble(member) {
  const behind = `${plural(member.lag, "entry", "entries")} behind`;
  if (member.away) return member.lag ? behind : "";
  if (member.halted) return "halted";
  if (member.sick) return "sick";
  if (member.isCatchingUp) return "catching up";
  if (member.late) return behind;
  return member.silent ? "silent" : member.unready ? "not ready" : "";
}

const hasTrouble = member => member.away || describeTrouble(member) !== "";

function row(member) {
  const place = [member.address];
  if (!member.away && member.round_trip_seconds) place.push(`${duration(member.round_trip_seconds).join(" ")} away`);
  if (member.standsBy) place.push(member.program);
  if (member.waits_for) place.push(waitsFor(member));
  const sent = member.snapshot_transfer;
  if (sent) place.push(`receives a snapshot, ${Math.floor(100 * Math.max(0, sent.confirmed_bytes) / Math.max(1, sent.total_bytes))} %`);
  else if (member.isCatchingUp && member.lag) place.push(`${plural(member.lag, "entry", "entries")} to apply`);
  const trouble = describeTrouble(member);
  const role = element("span", "role", member.away ? "No response" : member.leads ? "" : member.standsBy ? "Standby" : member.role === "voter" ? "Follower" : "Learner");
  if (member.leads) role.append(element("i", "", "Leader"));
  const made = element("li", `member${member.away ? " away" : trouble ? " late" : ""}`, "",
    element("span", "dot"), element("span", "who", `Node ${member.id}`), element("span", "address", place.join(" · ")),
    role, element("span", "lag", trouble || (member.away ? "" : "in sync")));
  made.dataset.node = member.id;
  return made;
}

// The limit is `max_memory`, or what the system allows if that is less.
function memory(status) {
  const {used} = status.memory, limit = status.limits.memory?.max;
  if (used === null) return "unknown";
  return limit ? `${bytes(used)} of ${bytes(limit)}` : bytes(used);
}

function details(status) {
  const pending = status.pending.commands + status.pending.queries;
  return facts([
    ["Memory", memory(status)], ["Disk used", status.disk.used === null ? "unknown" : bytes(status.disk.used)], ["Disk free", bytes(status.disk.free)],
    ["Log", bytes(status.log_bytes)], ["Snapshot", status.snapshot.index ? bytes(status.snapshot.bytes) : "none yet"],
    ["Version", status.version], ["Term", count(status.term)], ["Applied entries", count(status.members[status.id]?.applied_index ?? status.applied_index)],
    ["Clients", count(status.connections.clients ?? 0)], ["Calls in progress", count(pending)],
  ]);
}

// --- jobs -------------------------------------------------------------------------------------------------------

function amount(value, view, parameters, needsAttention = false) {
  const made = link(count(value), view, parameters);
  const label = `${count(value)} ${parameters.state ? `${parameters.state} jobs` : view} of ${parameters.queue ?? "all queues"}`;
  return cell(withAttributes(made, {"aria-label": label}), needsAttention ? "attention" : value ? "" : "none");
}

function fill(id, headings, rows, note) {
  const section = $(id), card = section.querySelector(".card");
  patch(card, [table(headings, rows)]);
  card.hidden = !rows.length;
  section.hidden = !rows.length && !note;
  section.querySelector(".aside").textContent = note;
}

function queueRow({name, counts, oldest_age, workers, unknown_tasks, is_paused}) {
  const queue = name === OTHER_QUEUES ? undefined : name;
  const jobsIn = state => amount(counts[state], "jobs", {state, queue}, state === "failed" && counts.failed > 0);
  return [
    name, rowName(link(oneLine(name), "jobs", {queue}), is_paused ? element("i", "badge delayed", "Paused") : ""),
    jobsIn("queued"), counts.queued ? cell(period(oldest_age)) : cell("–", "none"),
    jobsIn("delayed"), jobsIn("running"), jobsIn("succeeded"), jobsIn("failed"),
    amount(workers, "workers", {queue}, unknown_tasks.length > 0),
  ];
}

function moment(text, describe) {
  const date = new Date(text);
  return cell(describe((date - Date.now()) / 1000), "", dates.format(date));
}

function scheduleRow({task, definition, next_run, last_run, skipped}) {
  return [
    task, rowName(link(oneLine(task), "jobs", {task}), definition),
    next_run ? moment(next_run, seconds => seconds < .5 ? "due" : `in ${period(seconds)}`) : cell("No worker", "attention"),
    last_run ? moment(last_run, seconds => `${period(Math.max(0, -seconds))} ago`) : cell("–", "none"),
    cell(count(skipped), skipped ? "" : "none"),
  ];
}

function showJobs(status) {
  const {queues = [], schedules = [], omitted_schedules = 0, age = 0} = jobs ?? {};
  const note = jobs === null ? `Node ${status.id} does not report its jobs at the moment.`
    : age > OLD_JOBS_SECONDS ? `Node ${status.id} reported these numbers ${period(age)} ago.` : "";
  fill("queues", ["Queue", "Queued", "Oldest", "Delayed", "Running", "Succeeded", "Failed", "Workers"], queues.map(queueRow), note);
  fill("schedules", ["Task", "Next run", "Last run", "Skipped"], schedules.map(scheduleRow),
    omitted_schedules ? `And ${count(omitted_schedules)} more: octopii job status lists all.` : "");
}

function jobWarnings() {
  const tasks = (jobs?.queues ?? []).flatMap(queue => queue.unknown_tasks), more = tasks.length - NAMED_TASKS;
  if (!tasks.length) return [];
  const names = tasks.slice(0, NAMED_TASKS).join(", ") + (more > 0 ? ` and ${count(more)} more` : "");
  const advice = "Start one with octopii worker. If one is running, its log names a parameter that it lacks.";
  return [alertBox(`Jobs wait, but no worker has ${names}.`, advice)];
}

// --- the page ---------------------------------------------------------------------------------------------------

function showOverview() {
  const status = samples[samples.length - 1], silent = Math.round((Date.now() - heardAt) / 1000);
  document.body.classList.toggle("stale", Boolean(failure));
  document.body.classList.toggle("unready", !failure && status.not_ready.length > 0);
  if (failure) {
    $("headline").textContent = status ? `Node ${status.id} does not respond` : "No response";
    $("summary").textContent = status ? `${failure} This page shows its state of ${plural(silent, "second", "seconds")} ago.` : failure;
    if (status) patch($("members"), members(status).map(member => row(member.id === status.id ? {...member, away: true, leads: false} : member)));
    if (!$("overview").hidden) document.title = `⚠ ${$("headline").textContent}`;
    return;
  }
  const all = members(status), [headline, summary] = describe(status, all);
  const warnings = Object.entries(status.warnings).filter(([key]) => !(status.cluster_halted && ["apply", "deploy"].includes(key)));
  const isWell = !warnings.length && !jobWarnings().length && !all.some(hasTrouble) && status.leader;
  if (!$("overview").hidden) document.title = `${isWell ? "" : "⚠ "}${headline} · Octopii`;
  patch($("headline"), [new Text(headline)]);
  patch($("summary"), [new Text(summary)]);
  $("source").textContent = `as seen by node ${status.id}`;
  patch($("warnings"), [...warnings.map(warning), ...jobWarnings()]);
  patch($("members"), all.map(row));
  showJobs(status);
  $("details-of").textContent = `Node ${status.id}`;
  patch($("details"), details(status));
  const perSecond = rates(), recent = perSecond.slice(-3);
  const rate = recent.reduce((sum, value) => sum + value, 0) / Math.max(1, recent.length);
  draw("rate", samples.length > 1 ? rounded(rate) : "–", samples.length > 1 ? "per second" : "", `applied by node ${status.id}`, {"commands per second": perSecond}, linear(perSecond));
  drawDuration("latency", "command", `none sent to node ${status.id}`);
  drawDuration("sync", "sync", "no writes");
}

async function poll() {
  const began = Date.now();
  try {
    const found = await request("v1/status", {seconds: STATUS_SECONDS});
    jobs = found.store.uses_jobs ? await request("v1/jobs/status", {seconds: STATUS_SECONDS}).catch(() => null) : undefined;
    found.at = began / 1000;
    if (samples.length && !continues(samples.at(-1), found)) samples = [];
    samples = [...samples, found].filter(sample => sample.at <= found.at && sample.at > found.at - SPAN_SECONDS - 2);
    heardAt = began;
    failure = "";
  } catch (error) {
    failure = error.message;
  }
  showOverview();
  setTimeout(poll, Math.max(100, INTERVAL - (Date.now() - began)));
}
