// The dialog that removes a job, and optionally purges what only that job uses, as `cube rm JOB --purge` does.
import { api } from "../lib/api.js";
import { html } from "../lib/html.js";
import { go } from "../lib/router.js";
import { status } from "../lib/store.js";
import { act, ask, notice } from "./confirm.js";

const AGAIN_MS = 1000;
const TRIES = 120; // per purge; a volume cannot be deleted until its tasks have stopped

const label = (item) => `${item.kind} ${item.name}${item.node && ` on ${item.node}`}`;
const belongings = (name) => api.get(`/v1/jobs/${name}/belongings?consistent=1`);

const List = ({ title, items }) => items.length > 0 && html`<section aria-label=${title}><b>${title}</b><ul class="small">
  ${items.map((item) => html`<li>${label(item)}${(item.kept || item.note) && html`<span class="soft">: ${item.kept || item.note}</span>`}</li>`)}</ul></section>`;

// Return why the volume stays, or "" once it is gone. `budget.tries` is shared by all volumes.
async function deleteVolume(name, item, budget) {
  for (;;) {
    try {
      // The node refuses only if a slot has claimed the volume, not if a job merely mounts it.
      const now = await belongings(name);
      if (now.version) return `a new job ${name} exists`;
      const kept = now.items.find((one) => label(one) === label(item) && one.kept);
      if (kept) return kept.kept;
    } catch (problem) {
      if (problem.status !== 404) return problem.message;
    }
    const problem = await api.remove(`/v1/nodes/${item.node}/volumes/${encodeURIComponent(item.name)}`).then(() => null, (error) => error);
    if (!problem || problem.status === 404) return "";
    if (problem.status !== 409 || budget.tries-- <= 0) return problem.message;
    await new Promise((done) => setTimeout(done, AGAIN_MS));
  }
}

// A volume can be without a container for a moment while its task is still being stopped or started.
async function untilStopped(name, budget) {
  const isLive = (task) => task.node_id && !["completed", "failed", "rejected", "lost"].includes(task.state);
  const tasks = () => api.get(`/v1/tasks?job=${name}`).then((page) => page.items, (problem) => (problem.status === 404 ? [] : Promise.reject(problem)));
  while ((await tasks()).some(isLive) && budget.tries-- > 0) await new Promise((done) => setTimeout(done, AGAIN_MS));
}

async function purge({ name, version, items }) {
  const doomed = items.filter((item) => !item.kept);
  const { kept, deferred } = await api.post(`/v1/jobs/${name}/purge`, { version, keys: doomed.map((item) => item.key) });
  const volumes = doomed.filter((item) => item.kind === "volume" && !deferred.includes(item.node));
  go("jobs");
  const left = doomed.filter((item) => kept.includes(item.key)).map((item) => `${label(item)}: it is now in use by something else`);
  const budget = { tries: TRIES };
  if (volumes.length) {
    notice.value = { text: `Deleting the volumes of ${name} once its tasks have stopped. Keep this page open.` };
    await untilStopped(name, budget);
  }
  for (const item of volumes) {
    const why = await deleteVolume(name, item, budget);
    if (why) left.push(`${label(item)}: ${why}`);
  }
  if (left.length) throw new Error(`${name} was removed, but these were not deleted: ${left.join("; ")}. To try again: cube rm ${name} --purge`);
}

export const remove = (job) => act("", async () => {
  const found = await belongings(job.name);
  const [doomed, kept] = [found.items.filter((item) => !item.kept), found.items.filter((item) => item.kept)];
  ask({
    title: `Remove ${job.name}`, danger: true, button: `Remove ${job.name}`, done: `${job.name} was removed.`,
    text: html`<p>The job and its versions will be removed from <b>${status.value.cluster_name}</b>.</p>`,
    fields: doomed.length ? [{ name: "purge", type: "checkbox", label: "Also delete the data that nothing else uses" }] : [],
    details: (values) => html`<${List} title="Deleted permanently" items=${values.purge ? doomed : []} /><${List} title="Not deleted" items=${values.purge ? kept : found.items} />`,
    command: (values) => `cube rm ${job.name}${values.purge ? " --purge" : ""}`,
    run: async (values) => (values.purge ? purge(found) : (await api.remove(`/v1/jobs/${job.name}`), go("jobs"))),
  });
});
