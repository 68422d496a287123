// Indexes the current tasks by node and by job. A list keeps its identity unless one of its tasks changed, so unaffected
// cards are not rendered again. Pure functions.
import { hasEnded, isHistory } from "./appearance.js";

// Names are ASCII, and localeCompare is ten times slower than a plain comparison.
const order = (a, b) => (a < b ? -1 : a > b ? 1 : 0);
const bySlot = (a, b) => order(a.job, b.job) || order(a.group, b.group) || a.slot - b.slot || order(a.created_at, b.created_at);

// Return the index with the `gone` tasks removed and the `fresh` tasks added.
function place(into, key, fresh, gone) {
  const touched = new Map(gone.map((task) => [task[key] ?? "", []]));
  for (const task of fresh) {
    const name = task[key] ?? "";
    if (!touched.has(name)) touched.set(name, []);
    touched.get(name).push(task);
  }
  const ids = new Set(gone.map((task) => task.id));
  const next = new Map(into);
  for (const [name, mine] of touched) {
    const all = [...(into.get(name) ?? []).filter((task) => !ids.has(task.id)), ...mine].sort(bySlot);
    if (all.length) next.set(name, all);
    else next.delete(name);
  }
  return next;
}

// A failed task is shown until another task takes its slot.
function replaced(byJob, jobs) {
  const found = [];
  for (const job of jobs) {
    const mine = byJob.get(job) ?? [];
    mine.forEach((task, at) => hasEnded(task) && mine[at + 1]?.name === task.name && found.push(task));
  }
  return found;
}

export const NO_TASKS = { byNode: new Map(), byJob: new Map() };

// `fresh` holds updated tasks and `gone` holds removed ones, as last known. Unplaced tasks are under "".
export function withTasks({ byNode, byJob }, fresh, gone = []) {
  const ids = new Set(fresh.map((task) => task.id));
  const old = [...gone, ...[...byJob.values()].flat().filter((task) => ids.has(task.id))];
  const now = fresh.filter((task) => !isHistory(task));
  const next = { byNode: place(byNode, "node_name", now, old), byJob: place(byJob, "job", now, old) };
  const past = replaced(next.byJob, new Set(now.map((task) => task.job)));
  return past.length ? { byNode: place(next.byNode, "node_name", [], past), byJob: place(next.byJob, "job", [], past) } : next;
}
