// Actions on a job and its groups, shown only if the user's role allows them.
import { api } from "../lib/api.js";
import { html } from "../lib/html.js";
import { may, status } from "../lib/store.js";
import { plural } from "../lib/text.js";
import { ask, askIfWeakening } from "./confirm.js";
import { remove } from "./removal.js";

const isName = (text) => /^[A-Za-z_][A-Za-z0-9_]*$/.test(text);

// Return the whole spec with one group changed, as `cube update` does.
function changed(spec, name, { image, set, unset }) {
  const group = { ...spec.groups[name], ...(image && { image }) };
  const [key, ...value] = set.split("=");
  if (set) {
    if (!isName(key) || !set.includes("=")) throw new Error("Write the variable as NAME=value.");
    group.env = { ...group.env, [key]: value.join("=") };
  }
  if (unset) group.env = Object.fromEntries(Object.entries(group.env ?? {}).filter(([known]) => known !== unset));
  return { ...spec, groups: { ...spec.groups, [name]: group } };
}

async function edit(job, spec, run) {
  const isProtected = [job.spec, ...Object.values(job.spec.volumes ?? {})].some((table) => table.max_loss);
  const { weakenings } = isProtected ? await api.post(`/v1/jobs/prepare${job.format ? `?format=${job.format}` : ""}`, spec) : {};
  return askIfWeakening(weakenings, { title: `Protect ${job.name} less`, button: "Continue", done: `${job.name} is being changed.`, run });
}

function update(job, name) {
  const group = job.spec.groups[name];
  const variables = Object.keys(group.env ?? {});
  ask({
    title: `Change ${job.name}.${name}`, button: "Roll out", done: `The new version of ${job.name} is rolling out.`,
    fields: [
      group.image && { name: "image", label: "Image", value: group.image },
      { name: "set", label: "Set a variable", hint: "LOG_LEVEL=debug" },
      variables.length > 0 && { name: "unset", label: "Remove a variable", options: [{ value: "", label: "none" }, ...variables] },
    ].filter(Boolean),
    command: ({ image, set, unset }) => `cube update ${job.name}/${name}${image && image !== group.image ? ` --image ${image}` : ""}${set ? ` --env ${set}` : ""}${unset ? ` --env-rm ${unset}` : ""}`,
    run: (values) => {
      const image = values.image !== group.image && values.image;
      const spec = changed(job.spec, name, { unset: "", ...values });
      return edit(job, spec, () => api.post(`/v1/jobs?edit=1${image ? `&image=${encodeURIComponent(image)}` : ""}`, spec, { "If-Match": `"${job.version}"` }));
    },
  });
}

function scale(job, name) {
  ask({
    title: `Scale ${job.name}.${name}`, button: "Scale", done: `${job.name}.${name} is being scaled.`,
    fields: [{ name: "count", label: "Tasks", type: "number", value: job.spec.groups[name].count }],
    command: ({ count }) => `cube scale ${job.name}/${name}=${count}`,
    run: (values) => {
      const count = Number(values.count);
      const groups = { ...job.spec.groups, [name]: { ...job.spec.groups[name], count } };
      return edit(job, { ...job.spec, groups }, () => api.post(`/v1/jobs/${job.name}/scale`, { group: name, count }));
    },
  });
}

export const GroupActions = ({ job, name }) =>
  may("deployer") && !["stopped", "stopping"].includes(job.status) &&
  html`<button onClick=${() => update(job, name)}>Change…</button>${job.spec.groups[name].cron ? html`<button onClick=${() => runNow(job, name)}>Run now</button>` : job.type === "service" && !job.spec.groups[name].everywhere && !job.spec.groups[name].autoscale && html`<button onClick=${() => scale(job, name)}>Scale…</button>`}`;

export function rollBack(job, { version, exposes = [], reverts = [], data_advice = "" }) {
  ask({
    title: `Roll ${job.name} back to v${version}`, button: "Roll back", done: `${job.name} is being rolled back to v${version}.`,
    text: html`${[...exposes, ...reverts].map((line) => html`<p class="bad">${line}</p>`)}<p>The configuration of v${version} is deployed as v${job.version + 1}. Tasks are replaced as in any update.</p>${data_advice.split("\n").filter(Boolean).map((line) => html`<p>${line}</p>`)}`,
    command: `cube rollback ${job.name} ${version}`, run: () => api.post(`/v1/jobs/${job.name}/rollback`, { version }),
  });
}

const restart = (job) =>
  ask({ title: `Restart ${job.name}`, text: "Its tasks are replaced one after the other, as in an update.", button: "Restart", done: `${job.name} is restarting.`, command: `cube restart ${job.name}`, run: () => api.post(`/v1/jobs/${job.name}/restart`) });

const start = (job) => ask({ title: `Start ${job.name}`, button: "Start", done: `${job.name} is starting.`, command: `cube start ${job.name}`, run: () => api.post(`/v1/jobs/${job.name}/start`) });

function runNow(job, group) {
  const name = group ? `${job.name}/${group}` : job.name;
  ask({ title: `Run ${name} now`, text: "This starts an extra run. The schedule is not affected.", button: "Run now", done: `${name} is running.`, command: `cube job trigger ${name}`, run: () => api.post(`/v1/jobs/${job.name}/run${group ? `?group=${group}` : ""}`) });
}

function stop(job, count) {
  ask({
    title: `Stop ${job.name}`, danger: true, button: `Stop ${job.name}`, done: `${job.name} is stopping.`,
    text: html`<p><b>${plural(count, "task")}</b> on <b>${status.value.cluster_name}</b> will stop, and the job's addresses will stop responding. The job stays in the list and can be started again.</p>`,
    command: `cube stop ${job.name}`, run: () => api.post(`/v1/jobs/${job.name}/stop`),
  });
}

export function JobActions({ job, tasks, stable }) {
  if (!may("deployer")) return null;
  const removal = html`<button class="danger" onClick=${() => remove(job)}>Remove…</button>`;
  if (job.status === "stopped") return html`<button class="main" onClick=${() => start(job)}>Start</button>${removal}`;
  if (job.type === "cron") return html`<button onClick=${() => runNow(job)}>Run now</button>${removal}`;
  return html`
    <button onClick=${() => restart(job)}>Restart</button>
    ${stable && html`<button onClick=${() => rollBack(job, stable)}>Roll back</button>`}
    <button class="danger" onClick=${() => stop(job, tasks.length)}>Stop…</button>${removal}`;
}
