// The cluster's state, kept current by one event stream. Objects named in events are fetched again in batches.
import { api, followEvents } from "./api.js";
import { now } from "./clock.js";
import { events, forget, loadPast, news, remember } from "./feed.js";
import { comeBack, home, know, moveFrom } from "./failover.js";
import { batch, computed, signal } from "./html.js";
import { NO_TASKS, withTasks } from "./tasks.js";
import { hasToken, keepToken } from "./token.js";

export { events, news };

const BATCH_MS = 250; // four updates a second look live and leave the browser mostly idle
const ROUND_MS = 5000; // poll interval; usage changes without events, and a dead node sends none
const REST = 4; // pause for this multiple of the last read's duration, to back off under load or on a slow link
const PAGE = 500; // items per response; parsing more would block the browser
const ASKED_MAX = 40; // above this, fetch whole jobs instead of single tasks, or all jobs instead of single jobs

export const link = signal({ state: "loading" }); // loading | live | stale | failed | signed-out
export const status = signal(null);
export const problems = signal({ items: [], more: 0 });
export const nodes = signal([]);
export const jobs = signal([]);
export const deployments = signal([]);
const services = signal(new Map()); // by job
export const servicesOf = (job) => services.value.get(job) ?? [];
const tasks = signal(NO_TASKS);

export const tasksByNode = computed(() => tasks.value.byNode); // unplaced tasks are under ""
export const tasksByJob = computed(() => tasks.value.byJob);
export const allTasks = computed(() => [...tasksByJob.value.values()].flat());
export const findTask = (name) => allTasks.value.findLast((task) => task.id === name || task.name === name); // the latest attempt
export const rollouts = computed(() => new Map(deployments.value.map((one) => [one.job, one])));

const ROLES = ["viewer", "deployer", "operator"];
export const myRole = computed(() => status.value?.caller?.role ?? "viewer");
export const may = (role) => ROLES.indexOf(myRole.value) >= ROLES.indexOf(role);

export async function items(path) {
  const found = [];
  for (let cursor = ""; cursor !== null; ) {
    const page = await api.get(`${path}${path.includes("?") ? "&" : "?"}limit=${PAGE}${cursor && `&cursor=${encodeURIComponent(cursor)}`}`);
    found.push(...page.items);
    cursor = page.next;
  }
  return found;
}

const collator = new Intl.Collator("en", { numeric: true }); // n2 before n10
const byNumber = (a, b) => collator.compare(a.name, b.name);
const byName = (a, b) => (a.name < b.name ? -1 : 1);

// Yield to the browser, so that long work does not block it.
const breath = () => new Promise((done) => setTimeout(done));

// A busy node may decline to look for problems, which is no reason to discard the rest of a read.
const readProblems = () => api.get("/v1/attention").catch(() => problems.value);

// Return a function that applies the result, so that the caller can discard it if the user has signed out.
async function readAll() {
  const [state, nodeList, jobList, taskList, rolloutList, serviceList, problemList] = await Promise.all([
    api.get("/v1/status"), items("/v1/nodes"), items("/v1/jobs"), items("/v1/tasks"), items("/v1/deployments?latest=1"), items("/v1/services"), readProblems(),
  ]);
  const placed = withTasks(NO_TASKS, taskList);
  await breath();
  return () => {
    if (status.value?.cluster_id !== state.cluster_id) forget();
    know(nodeList);
    status.value = state;
    problems.value = problemList;
    nodes.value = nodeList.sort(byNumber);
    jobs.value = jobList.sort(byName);
    services.value = Map.groupBy(serviceList, (one) => one.job);
    deployments.value = rolloutList;
    tasks.value = placed;
  };
}

// ---- Event stream

let answeredAt = "";

// Update the connection state. Both the stream and the poll call this, since either may notice an outage first.
function connection(state) {
  if (state === "live") answeredAt = new Date(now()).toISOString();
  if (state !== link.value.state && link.value.state !== "signed-out") link.value = { state, since: answeredAt };
}

const NO_HINTS = () => ({ tasks: new Map(), jobs: new Set(), topics: new Set(), events: [], all: false });
let hints = NO_HINTS();
let timer = 0;
let isReading = false;
let restUntil = 0;
let roundAt = -Infinity;
let visit = 0; // identifies the current sign-in

const soon = (delay = BATCH_MS) => (timer ||= setTimeout(refresh, Math.max(delay, restUntil - performance.now())));

function onEvent(event) {
  if (event.reset) hints.all = true; // too many events were missed to catch up
  else hints.events.push(event);
  hints.topics.add(event.topic);
  if (event.job) hints.jobs.add(event.job);
  if (event.topic === "task" && event.task_id) hints.tasks.set(event.task_id, event);
  soon();
}

function onStream(state) {
  connection(state);
  if (state === "stale") soon(0); // find out whether the node, the network or the token failed
}

async function refresh() {
  timer = 0;
  if (!status.value) return; // the user has signed out
  if (isReading) return soon();
  isReading = true;
  const [found, mine, from, began] = [hints, visit, home.value, performance.now()];
  hints = NO_HINTS();
  try {
    const show = await (found.all ? readAll() : readHints(found));
    if (mine === visit) {
      batch(() => (show(), remember(found.events)));
      connection("live");
      if (found.all) loadPast().catch(() => {});
      if (!status.value.quorum) {
        hints.all = true; // without a leader, tasks and nodes change without events
        await moveFrom(home.value); // another node may have a leader
      }
    }
  } catch (problem) {
    if (mine === visit) await onTrouble(problem);
  }
  isReading = false;
  const hasMoved = home.value !== from; // read from the new node immediately
  restUntil = hasMoved ? 0 : performance.now() + Math.min(ROUND_MS, REST * (performance.now() - began));
  if (hasMoved) soon(0);
}

async function onTrouble(problem) {
  if (problem.status === 401) return signOut(hasToken() ? problem.message : "");
  connection("stale");
  hints.all = true; // reload everything, since this read failed
  if (problem.status >= 500) await moveFrom(home.value); // the node is starting or was removed
}

// Fetch an object, or return null if it no longer exists.
const orNull = (path) => api.get(path).catch((problem) => (problem.status === 404 ? null : Promise.reject(problem)));

// In a large cluster, problems are fetched only on each poll, because the node examines every job to find them.
const tasksAreFew = () => allTasks.value.length <= PAGE;

async function readHints(found) {
  const { tasks: hinted, jobs: named, topics } = found;
  const isRound = topics.has("node") || topics.has("cluster") || performance.now() - roundAt > ROUND_MS - BATCH_MS;
  if (isRound) roundAt = performance.now();
  const isFew = named.size <= ASKED_MAX;
  const [state, jobList, serviceList, nodeList, rolloutList, changes, problemList] = await Promise.all([
    api.get("/v1/status"),
    isFew ? Promise.all([...named].map((name) => orNull(`/v1/jobs/${name}`))) : items("/v1/jobs"),
    isFew ? Promise.all([...named].map((name) => items(`/v1/services?job=${name}`))) : items("/v1/services"),
    isRound ? items("/v1/nodes").then((all) => all.sort(byNumber)) : nodes.value,
    topics.has("deployment") || topics.has("job") ? items("/v1/deployments?latest=1") : deployments.value,
    hinted.size > ASKED_MAX ? wholeJobs(new Set([...hinted.values()].map((event) => event.job))) : oneByOne(hinted.keys()),
    isRound || tasksAreFew() ? readProblems() : problems.value,
  ]);
  if (state.cluster_id !== status.value?.cluster_id) {
    found.all = true; // a different cluster now uses this address
    return readAll();
  }
  const freshJobs = jobList.filter(Boolean);
  const waiting = await unplaced(named, freshJobs, changes.now, isRound);
  const isKept = (name) => isFew && !named.has(name);
  return () => {
    know(nodeList);
    status.value = state;
    problems.value = problemList;
    nodes.value = nodeList;
    if (named.size) services.value = new Map([...[...services.value].filter(([name]) => isKept(name)), ...Map.groupBy(serviceList.flat(), (one) => one.job)]);
    if (named.size) jobs.value = [...jobs.value.filter((job) => isKept(job.name)), ...freshJobs].sort(byName);
    deployments.value = rolloutList;
    const now = [...new Map([...changes.now, ...waiting.now].map((task) => [task.id, task])).values()]; // a task may be in both lists
    const gone = [...changes.gone, ...waiting.gone];
    if (now.length || gone.length) tasks.value = withTasks(tasks.value, now, gone);
  };
}

async function oneByOne(ids) {
  const asked = await Promise.all([...ids].map(async (id) => [id, await orNull(`/v1/tasks/${id}?checks=0`)]));
  const gone = asked.filter(([, task]) => !task).map(([id]) => findTask(id));
  return { now: asked.map(([, task]) => task).filter(Boolean), gone: gone.filter(Boolean) };
}

async function wholeJobs(names) {
  const found = await Promise.all([...names].map((name) => items(`/v1/tasks?job=${name}`)));
  return { now: found.flat(), gone: [...names].flatMap((name) => tasksByJob.value.get(name) ?? []) };
}

// Unplaced slots have no events, so fetch them when their job starts waiting and then on each poll. To explain the wait,
// the node must examine every other node, which is too expensive to do for each event and open page.
async function unplaced(named, changed, placed, isRound) {
  const known = tasksByNode.value.get("") ?? [];
  const knownJobs = new Set(known.map((task) => task.job));
  const waits = new Set(changed.filter((job) => Object.values(job.groups).some((group) => group.pending)).map((job) => job.name));
  const asked = new Set([...(isRound ? knownJobs : []), ...[...waits].filter((name) => isRound || !knownJobs.has(name))]);
  const rows = await Promise.all([...asked].map((name) => items(`/v1/tasks?job=${name}&state=pending`)));
  const taken = new Set(placed.map((task) => task.name));
  const isOver = (task) => asked.has(task.job) || taken.has(task.name) || (named.has(task.job) && !waits.has(task.job));
  return { now: rows.flat().filter((task) => !task.node_id), gone: known.filter(isOver) };
}

let unfollow = () => {};
let again = 0;
const look = () => document.hidden || !status.value || (comeBack(), soon(0));
setInterval(look, ROUND_MS);
document.addEventListener("visibilitychange", look);

export function signOut(why = "") {
  visit += 1;
  unfollow();
  if (hasToken()) keepToken(""); // a tab without a token goes on waiting for another tab's
  batch(() => {
    status.value = null;
    problems.value = { items: [], more: 0 };
    link.value = { state: "signed-out", why };
  });
}

export async function start(isAgain = false) {
  const mine = (visit += 1);
  clearTimeout(again);
  unfollow();
  if (!isAgain) link.value = { state: "loading" };
  try {
    const show = await readAll();
    if (mine !== visit) return;
    batch(show);
    connection("live");
    await breath();
    if (mine !== visit) return;
    unfollow = followEvents(String(status.value.applied_index), onEvent, onStream);
    if (tasksByNode.value.has("")) soon(); // fetch the reasons why tasks are unplaced
    loadPast().catch(() => {}); // the page is useful without past events
  } catch (problem) {
    if (mine !== visit) return;
    if ([401, 403].includes(problem.status)) return signOut(hasToken() ? problem.message : ""); // 403: a token for metrics
    link.value = { state: "failed", why: problem.message };
    again = setTimeout(() => start(true), ROUND_MS); // retry automatically, since the screen may be unattended
  }
}
