// The node page: reserved and used resources, tasks, and a preview of a drain.
import { api } from "../lib/api.js";
import { useAsked } from "../lib/fetching.js";
import { html } from "../lib/html.js";
import { nodeLook, nodeWord } from "../lib/appearance.js";
import { jobs, may, nodes, status, tasksByNode } from "../lib/store.js";
import { list, plural } from "../lib/text.js";
import { act, ask, askIfWeakening } from "../parts/confirm.js";
import { Ago, Facts, Mark, Meters, Panel } from "../parts/widgets.js";
import { TaskTable } from "../parts/lists.js";
import { Missing } from "./missing.js";

// Summarise the result of POST /v1/nodes/NODE/plan, so that the user can decide whether to drain.
function Plan({ plan }) {
  const leaving = plan.jobs.flatMap(({ job, moves }) => moves.filter((move) => move.came_from === plan.node).map((move) => ({ ...move, task: `${job}.${move.group}.${move.slot}`, job })));
  const [moving, stuck] = [leaving.filter((move) => move.node), leaving.filter((move) => !move.node)];
  const [carried, left] = [(plan.volumes ?? []).filter((set) => set.target), (plan.volumes ?? []).filter((set) => !set.target)];
  const alone = moving.filter(({ job, group }) => jobs.value.find((one) => one.name === job)?.groups[group]?.count === 1);
  return html`<div class="bones">
    ${(plan.losses ?? []).map((line) => html`<p class="bad">${line}</p>`)}
    ${stuck.length > 0 && html`<p class="state warn"><${Mark} look="warn" /><b>${plural(stuck.length, "task")} cannot move, and will be stopped after 5 minutes: ${list(stuck.map((move) => move.task))}.</b></p>`}
    <p>${moving.length ? html`<b>${plural(moving.length, "task")}</b> will move to other nodes.` : "No tasks will move."}</p>
    ${carried.length > 0 && html`<p>Volumes that will move too: ${list(carried.flatMap((set) => set.volumes))}.</p>`}
    ${left.length > 0 && html`<p>Volumes that will stay: ${list(left.map((set) => `${set.volumes.join(", ")} (${set.reason})`))}.</p>`}
    ${alone.length > 0 && html`<p>Tasks without other replicas: ${list(alone.map((move) => move.task))}.</p>`}
  </div>`;
}

async function drain(node) {
  const plan = await api.post(`/v1/nodes/${node.name}/plan`, { action: "drain" });
  ask({
    title: `Drain ${node.name}`, text: html`<${Plan} plan=${plan} />`, button: `Drain ${node.name}`, danger: true, done: `${node.name} is draining.`,
    command: `cube node drain ${node.name}`, run: () => api.put(`/v1/nodes/${node.name}/drain`, { deadline: "5m" }),
  });
}

const setEligible = (node, eligible) => api.put(`/v1/nodes/${node.name}/eligibility`, { eligible });

function cordon(node) {
  const done = `${node.name} is cordoned.`;
  const action = { title: `Cordon ${node.name}`, button: "Cordon", done, command: `cube node cordon ${node.name}`, run: () => setEligible(node, false) };
  act(done, async () => askIfWeakening((await api.post(`/v1/nodes/${node.name}/plan`, { action: "cordon" })).losses, action));
}

const Actions = ({ node }) => {
  if (!may("operator") || node.status === "down") return null;
  const undrain = () => act(`${node.name} accepts tasks again.`, () => api.put(`/v1/nodes/${node.name}/drain`, null));
  const uncordon = () => act(`${node.name} accepts tasks again.`, () => setEligible(node, true));
  if (node.draining) return html`<button class="main" onClick=${undrain}>Accept tasks again</button>`;
  return html`<button onClick=${node.eligible ? () => cordon(node) : uncordon}>${node.eligible ? "Cordon" : "Uncordon"}</button><button class="danger" onClick=${() => act("", () => drain(node))}>Drain…</button>`;
};

const Volumes = ({ volumes }) => html`<${Panel} title="Volumes" id="volumes" note=${volumes.length}><ul class="lines">
  ${volumes.map((one) => html`<li key=${one.name}><code>${one.reference || one.name}</code><span class="soft">${one.claims.length ? `used by ${list(one.claims)}` : "no job uses it"}</span></li>`)}</ul><//>`;

function Drivers({ drivers }) {
  return Object.entries(drivers).map(([name, driver]) => html`<div>${name} ${driver.healthy ? html`<span class="soft">${driver.attributes.version}</span>` : html`<span class="soft">not available: ${driver.reason}</span>`}</div>`);
}

export function Node({ name }) {
  const node = nodes.value.find((one) => one.name === name);
  return node ? html`<${Known} node=${node} name=${name} />` : html`<${Missing} what="node" name=${name} />`;
}

function Known({ node, name }) {
  const volumes = useAsked(`/v1/nodes/${name}/volumes`, node.tasks).value?.items ?? [];
  const tasks = tasksByNode.value.get(name) ?? [];
  const labels = Object.entries(node.labels).map(([key, value]) => html`<span class="tag">${key}=${value}</span> `);
  return html`
    <header class="title">
      <div><h1><${Mark} look=${nodeLook(node)} label=${nodeWord(node)} />${name}</h1>
        <p class="row dots"><span class="state ${nodeLook(node)}">${nodeWord(node)}</span><span>${node.role}</span><span>Cube ${node.version}</span><span>seen <${Ago} at=${node.last_seen_at} /></span></p>
        ${node.status_reason && html`<p class="bad">${node.status_reason}</p>`}</div>
      <div class="row"><${Actions} node=${node} /></div>
    </header>
    <div class="split">
      <div><${Panel} title="Tasks" id="tasks" note=${tasks.length}>${tasks.length ? html`<${TaskTable} tasks=${tasks} withNode=${false} />` : html`<p class="empty">${node.status === "down" ? "Its tasks were placed on other nodes." : "No tasks run here."}</p>`}<//></div>
      <div>
        <${Panel} title="Capacity" id="capacity" note="used / total; the lighter bar is reserved"><div class="body">
          <${Meters} node=${node} disk /></div><//>
        <${Panel} title="Host" id="host"><div class="body"><${Facts} rows=${[
          ["Address", html`<code>${node.http_address}</code>`], ["Labels", labels.length > 0 && labels], ["System", ["os", "kernel", "arch"].map((key) => node.attributes[`node.${key}`]).filter(Boolean).join(" ")],
          ["Drivers", html`<${Drivers} drivers=${node.drivers} />`], ["Network", node.mesh && (node.mesh.network ? html`<code>${node.mesh.network}</code>` : node.mesh.reason || "managed by its container engine")], ["Images", node.images_full], ["Joined", html`<${Ago} at=${node.joined_at} />`], ["Cluster", status.value.cluster_name],
        ]} /></div><//>
        ${volumes.length > 0 && html`<${Volumes} volumes=${volumes} />`}
      </div>
    </div>`;
}
