// The job page: diagnosis, slots, rollout and versions. On a wide screen the logs are always visible.
import { api } from "../lib/api.js";
import { attention } from "../lib/attention.js";
import { href } from "../lib/router.js";
import { second } from "../lib/clock.js";
import { useAsked } from "../lib/fetching.js";
import { diff } from "../lib/diff.js";
import { html } from "../lib/html.js";
import { ORDER, jobLook, lookOf } from "../lib/appearance.js";
import { by, isStep } from "../lib/eventtext.js";
import { events, jobs, may, rollouts, tasksByJob } from "../lib/store.js";
import { cores, moment, plural, size } from "../lib/text.js";
import { act } from "../parts/confirm.js";
import { Ago, Change, Command, Mark, Panel, Progress } from "../parts/widgets.js";
import { Failures } from "../parts/failures.js";
import { GroupActions, JobActions, rollBack } from "../parts/jobactions.js";
import { Addresses, EventList, TaskTable } from "../parts/lists.js";
import { Logs } from "../parts/logs.js";
import { Backup, Data, lookOfWord, previewsOf, Problems, useSummary, Word } from "../parts/summary.js";
import { Traffic } from "../parts/traffic.js";
import { Missing } from "./missing.js";

const serviceName = (job, group) => job.services?.[group] ?? group;

const CALM = new Set(["waiting", "ending", "stopping", "rollout", "replacing", "stopped"]); // normal rollout steps are not problems
const byNeed = (a, b) => ORDER.indexOf(lookOf(a)) - ORDER.indexOf(lookOf(b));

const full = ({ message, need, have }) => (need ? `${message} (needs ${need}${have && have !== "none" ? `, ${have}` : ""})` : message);

const Why = ({ found }) => html`<${Panel} title="Why" id="why" first><ul class="lines">
  ${found.map((one) => html`<li key=${one.group + one.slots}>
    <p><b>${one.summary}</b></p>
    ${one.reasons.map((reason) => html`<code class=${CALM.has(one.kind) ? "soft" : "bad"}>${reason.message}</code>`)}
    ${one.nodes.length > 0 && html`<dl class="facts small">${one.nodes.map((node) => html`<dt>${node.node}</dt><dd>${node.reasons.map(full).join("; ")}</dd>`)}</dl>`}
    ${one.suggestions.length > 0 && html`<div class="row"><span class="soft">Try</span>${one.suggestions.map((text) => (text.startsWith("cube ") ? html`<${Command} text=${text} />` : html`<code>${text}</code>`))}</div>`}
  </li>`)}</ul><//>`;

function Rollout({ job, rollout }) {
  const steer = (verb, done) => html`<button class=${verb === "promote" ? "main" : ""} onClick=${() => act(done, () => api.post(`/v1/deployments/${rollout.id}/${verb}`))}>${verb[0].toUpperCase() + verb.slice(1)}</button>`;
  const isOpen = rollout.status === "running" || rollout.status === "paused";
  return html`<${Panel} title="Rollout of v${rollout.version}" id="rollout" first note=${rollout.awaits_promotion ? "awaiting promotion" : rollout.status}
      actions=${isOpen && may("deployer") && html`
        ${rollout.awaits_promotion && steer("promote", `The rollout of ${job.name} v${rollout.version} continues.`)}
        ${rollout.status === "paused" ? steer("resume", "The rollout continues.") : steer("pause", "The rollout is paused.")}`}>
    <div class="body meters">
      ${rollout.message && html`<p class="meter"><span class="whole">${rollout.message}.</span></p>`}
      ${Object.entries(rollout.groups).map(([name, group]) => html`<div class="meter" key=${name}>
        <span>${serviceName(job, name)}</span><${Progress} done=${group.healthy} of=${group.desired} label="${name}: new tasks that are healthy" /><span>${group.healthy} of ${group.desired}${group.canaries > 0 && !group.promoted && ", canary"}</span></div>`)}
    </div><//>`;
}

const RUN_LOOKS = { completed: "ok", failed: "bad", running: "wait", pending: "wait" };
const Runs = ({ job }) => html`<${Panel} title="Runs" id="runs" first note=${job.next_run_at && html`next ${moment(job.next_run_at)}`}><ol class="lines history">
  ${job.runs.slice(0, 15).map((run) => html`<li key=${run.group + run.run + run.scheduled_at}><${Mark} look=${RUN_LOOKS[run.status] ?? "leave"} />
    <div>${run.group && `${serviceName(job, run.group)} `}${run.run && `#${run.run} `}${run.status}${run.trigger === "hand" && ", on request"}${run.message && html`<div class="soft small">${run.message}</div>`}</div><small class="soft"><${Ago} at=${run.started_at ?? run.scheduled_at} /></small></li>`)}
  ${!job.runs.length && html`<li class="soft">No runs yet.</li>`}</ol><//>`;

const Versions = ({ job, versions }) => html`<${Panel} title="Versions" id="versions"
    note=${job.format === "compose" && versions.length > 1 && "converted to job file keys"}><ol class="lines">
  ${versions.map((one, at) => {
    const changes = versions[at + 1] ? diff(versions[at + 1].spec, one.spec) : [];
    return html`<li key=${one.version}>
      <div class="row"><b>v${one.version}</b>${one.commit && html`<code>${one.commit}</code>`}<span class="soft"><${Ago} at=${one.created_at} />${by(one)}</span>${one.version === job.version && html`<span class="tag">current</span>`}
        ${one.version !== job.version && may("deployer") && html`<button class="push" onClick=${() => rollBack(job, one)}>Roll back to this version</button>`}</div>
      ${one.change && html`<small class="soft">${one.change}</small>`}
      ${changes.length > 0 && html`<ul class="diff">${changes.map((change) => html`<${Change} one=${change} />`)}</ul>`}
    </li>`;
  })}</ol><//>`;

const SCALING_REFRESH_S = 10; // a decision that keeps the count causes no event
function Scaling({ job, name }) {
  const again = `${job.modified_index} ${Math.floor(second.value / SCALING_REFRESH_S)}`;
  const found = useAsked(`/v1/jobs/${job.name}/why`, again).value?.autoscaling.find((one) => one.group === name);
  return found && html`<ul class="lines small" aria-label="Autoscaling of ${name}">
    <li>Autoscaled: ${found.summary}</li>
    ${found.decisions.map((one) => html`<li key=${one.at}><p><span class="soft"><${Ago} at=${one.at} />,</span> ${one.message}</p></li>`)}</ul>`;
}

const Group = ({ job, name, tasks }) => {
  const spec = job.spec.groups[name];
  const each = `${cores(spec.resources?.cpu ?? 0.1)} CPU and ${size(spec.resources?.memory ?? 64 * 2 ** 20)} each`;
  const mine = tasks.filter((task) => task.group === name).sort(byNeed);
  const next = job.schedules?.[name] ? `, next ${moment(job.schedules[name])}` : "";
  const note = spec.cron ? `runs on a schedule${next}` : job.type === "cron" ? each : spec.one_shot && job.groups[name].completed ? "done" : `${job.groups[name].healthy} of ${plural(job.groups[name].count, "task")} healthy, ${each}`;
  return html`<${Panel} title=${serviceName(job, name)} id="group-${name}" note=${note} actions=${html`<${GroupActions} job=${job} name=${name} />`}>
    <p class="body soft small cut" title=${spec.image || spec.command?.join(" ")}><code>${spec.image || spec.command?.join(" ")}</code></p>
    ${spec.autoscale && html`<${Scaling} job=${job} name=${name} />`}
    ${mine.length > 0 && html`<${TaskTable} tasks=${mine} most=${12} />`}<//>`;
};

export function Job({ name }) {
  const job = jobs.value.find((one) => one.name === name);
  return job ? html`<${Known} job=${job} name=${name} />` : html`<${Missing} what="job" name=${name} />`;
}

function Known({ job, name }) {
  const tasks = tasksByJob.value.get(name) ?? [];
  const sick = tasks.filter((task) => lookOf(task) !== "ok").length;
  const versions = [...(useAsked(`/v1/jobs/${name}/versions`, job.version).value?.items ?? [])].sort((a, b) => b.version - a.version);
  const why = useAsked(`/v1/jobs/${name}/why`, sick).value?.explanations ?? [];
  const rollout = rollouts.value.get(name);
  const { projects, again } = useSummary();
  const project = projects.get(name);
  const previews = previewsOf(projects, name);
  const found = attention(useAsked(`/v1/attention?job=${name}`, again).value ?? {});
  const hasSites = Object.values(job.spec.groups).some((group) => group.ingress?.length > 0);
  const mine = events.value.filter((event) => event.job === name && !isStep(event)).slice(0, 15);
  return html`
    <header class="title">
      <div><h1><${Mark} look=${lookOfWord(project?.state) ?? jobLook(job)} label=${job.status} />${name}</h1>
        <p class="row dots"><span>${project?.state ?? job.status}</span>${job.format !== "compose" && html`<span>${job.type}</span>`}<span>v${job.version}${project?.commit && ` (${project.commit})`}${versions[0] && html`, deployed <${Ago} at=${versions[0].created_at} />${by(versions[0])}`}</span>${project?.data && html`<${Data} project=${project} /><${Backup} project=${project} />`}<${Addresses} job=${job} /></p>
        ${previews.length > 0 && html`<p class="row" id="previews"><span class="soft">Previews:</span>${previews.map((preview) => html`<span><a href=${href(`jobs/${preview.name}`)}>${preview.name}</a> <${Word} word=${preview.state} /></span>`)}</p>`}</div>
      <div class="row"><${JobActions} job=${job} tasks=${tasks} stable=${versions.slice(1).find((one) => one.stable)} /></div>
    </header>
    <${Problems} found=${found} />
    <div class="split even">
      <div>
        ${why.length > 0 && job.type !== "cron" && html`<${Why} found=${why} />`}
        ${(job.type === "cron" || Object.values(job.spec.groups).some((group) => group.cron)) && html`<${Runs} job=${job} />`}
        ${rollout && rollout.status !== "successful" && html`<${Rollout} job=${job} rollout=${rollout} />`}
        ${Object.keys(job.spec.groups).map((group) => html`<${Group} key=${group} job=${job} name=${group} tasks=${tasks} />`)}
        ${hasSites && html`<${Traffic} job=${name} />`}
      </div>
      <div>
        <${Logs} key=${name} name=${name} job=${name} path=${`/v1/jobs/${name}/logs`} requests=${hasSites && `/v1/jobs/${name}/requests`} />
        <${Failures} job=${name} again=${tasks.map((task) => `${task.attempt}${task.state}`).join()} />
        ${versions.length > 0 && html`<${Versions} job=${job} versions=${versions} />`}
        ${mine.length > 0 && html`<${Panel} title="Events" id="events"><${EventList} events=${mine} /><//>`}
      </div>
    </div>`;
}
