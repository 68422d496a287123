// The volumes page: where each volume is, how old its backup is, and the actions that move, back up and restore it.
import { api } from "../lib/api.js";
import { now, second } from "../lib/clock.js";
import { useAsked } from "../lib/fetching.js";
import { filter, matches } from "../lib/filter.js";
import { html, useEffect, useState } from "../lib/html.js";
import { href } from "../lib/router.js";
import { events, may, nodes } from "../lib/store.js";
import { age, duration, list, moment, size } from "../lib/text.js";
import { act, ask } from "../parts/confirm.js";
import { Ago, Command, NodeLink, Panel, Progress, State } from "../parts/widgets.js";

const LATE_INTERVALS = 2; // as in cube/model/diagnostics/volume_backups.py
const FINISHED_SHOWN = 5;
const KINDS = { move: "Move", backup: "Backup", restore: "Restore" };

const pathOf = (volume, action) => `/v1/volumes/${encodeURIComponent(`${volume.name}@${volume.node_id}`)}/${action}`;
const isUp = (volume) => nodes.value.some((node) => node.id === volume.node_id && node.status === "ready");
const isActive = (operation) => operation.step !== "done" && operation.step !== "failed";

// The API lists a volume once for each slot that mounts it.
function merged(records) {
  const found = [...Map.groupBy(records, (one) => `${one.name}@${one.node_id}`)].map(([key, same]) => ({ ...same[0], key, jobs: [...new Set(same.map((one) => one.job))] }));
  const byName = Map.groupBy(found, (one) => one.name);
  return found.map((one) => ({ ...one, reference: byName.get(one.name).length > 1 ? `${one.name}@${one.node_name}` : one.name }));
}

// ---- Actions. Moves and restores first ask for the choices, and then show the plan.

const Warnings = ({ plan }) => (plan.warnings ?? []).map((text) => html`<p><${State} look="warn" word=${text} /></p>`);

async function confirmMove(volume, node) {
  const plan = await api.get(`${pathOf(volume, "move")}?node=${encodeURIComponent(node)}`);
  const delay = plan.interruption_max == null ? "" : ` Copying should add at most ${duration(Math.max(1, plan.interruption_max))} to that.`;
  ask({
    title: `Move ${volume.name} to ${plan.target}`, button: "Move", danger: true, done: `${volume.name} is being moved.`, command: `cube volume move ${volume.reference} ${plan.target}`,
    text: html`<div class="bones"><p><b>${list(plan.volumes)}</b>${plan.size_bytes != null && ` (${size(plan.size_bytes)})`} will be copied from ${plan.source} to ${plan.target}.</p>
      ${plan.tasks.length > 0 && html`<p><b>${list(plan.tasks)}</b> will restart there.${delay}</p>`}<${Warnings} plan=${plan} /></div>`,
    run: () => api.post(pathOf(volume, "move"), { node }),
  });
}

function move(volume) {
  const options = nodes.value.filter((node) => node.id !== volume.node_id && node.status === "ready" && node.eligible && !node.draining).map((node) => node.name);
  if (!options.length) throw new Error("No other node takes tasks.");
  ask({ title: `Move ${volume.name}`, button: "Next", fields: [{ name: "node", label: "To node", value: options[0], options }], run: ({ node }) => confirmMove(volume, node) });
}

async function confirmRestore(volume, { snapshot, as_name }) {
  const plan = await api.get(`${pathOf(volume, "restore")}?${new URLSearchParams({ snapshot, ...(as_name && { as_name }) })}`);
  const when = `${moment(plan.backup.at)} (${age(plan.backup.at)} ago)`;
  const effect = as_name
    ? html`<p>The backup of ${when} will become the new volume <b>${as_name}</b> on ${plan.target}. No task is affected.</p>`
    : html`<p><b>${list(plan.volumes)}</b> will go back to ${when}, on ${plan.target}. <b>Tasks will no longer see anything that was written since.</b></p>
      <p>${plan.tasks.length > 0 && `${list(plan.tasks)} will restart. `}${!volume.lost && `The present data is set aside on ${plan.source}, not deleted.`}</p>`;
  ask({
    title: `Restore ${volume.name} on ${plan.target}`, button: "Restore", danger: !as_name, done: `${volume.name} is being restored.`,
    text: html`<div class="bones">${effect}<${Warnings} plan=${plan} /></div>`,
    command: `cube volume restore ${volume.reference} --at ${plan.backup.at}${as_name && ` --as ${as_name}`}`,
    run: () => api.post(pathOf(volume, "restore"), { snapshot: plan.backup.snapshot, node: plan.target, as_name }),
  });
}

async function restore(volume) {
  const { backups, repository_failure: failure } = await api.get(pathOf(volume, "history"));
  if (failure) throw new Error(`The backups cannot be listed: ${failure.why}.`);
  if (!backups.length) throw new Error(`The repository has no backup of ${volume.name}.`);
  const options = backups.toReversed().map((one) => ({ value: one.snapshot, label: `${moment(one.at)} (${age(one.at)} ago)` }));
  ask({
    title: `Restore ${volume.name}`, button: "Next", run: (values) => confirmRestore(volume, values),
    fields: [{ name: "snapshot", label: "Backup", value: options[0].value, options }, { name: "as_name", label: "As a new volume (optional)", hint: `${volume.name}_check` }],
  });
}

function Actions({ volume, hasRepository }) {
  if (volume.name.startsWith("/")) return null;
  if (volume.operation) return html`<${State} look="wait" word="in progress" />`;
  return html`<div class="row">
    ${may("operator") && isUp(volume) && html`<button onClick=${() => act("", () => move(volume))}>Move…</button>`}
    ${may("deployer") && isUp(volume) && hasRepository && html`<button onClick=${() => act(`${volume.name} is being backed up.`, () => api.post(pathOf(volume, "backup")))}>Back up</button>`}
    ${may("operator") && hasRepository && html`<button onClick=${() => act("", () => restore(volume))}>Restore…</button>`}</div>`;
}

// ---- Panels

function Backup({ volume }) {
  const { backup, backup_failure: failure, backup_interval: interval } = volume;
  if (volume.name.startsWith("/")) return html`<span class="soft">none: a host directory</span>`;
  const last = backup && html`<${Ago} at=${backup.at} />`;
  if (failure) return html`<${State} look="bad" word="failing" /> <span class="soft">${failure.why}; ${backup ? html`last backup ${last}` : "no backup"}</span>`;
  if (!backup) return interval ? html`<${State} look="warn" word="none yet" />` : html`<span class="soft">off</span>`;
  const isLate = interval > 0 && now() - Date.parse(backup.at) > LATE_INTERVALS * interval * 1000;
  return html`${isLate && html`<${State} look="warn" word="late" /> `}${last}<span class="soft">${interval ? `, every ${duration(interval)}` : ", now off"}</span>`;
}

// Measuring reads the whole directory tree, so each node is asked only when the page opens or its volumes change.
function Measure({ node, copies, onSizes }) {
  const sizes = useAsked(`/v1/nodes/${node}/volume-space`, copies).value?.sizes;
  useEffect(() => void (sizes && onSizes((all) => ({ ...all, [node]: sizes }))), [sizes]);
  return null;
}

const loss = ({ backup }) => (backup ? `lose the last ${age(backup.at)}` : "lose everything");

function Running({ operation }) {
  const path = `/v1/volume-operations/${operation.id}`;
  const { done_bytes: done, total_bytes: total } = useAsked(path, second.value).value ?? {}; // progress causes no events
  return html`<div class="row copying"><${State} look="wait" word=${operation.step === "holding" ? "last pass; tasks are stopped" : "copying"} />
    ${total > 0 && html`<${Progress} done=${done} of=${total} label="Copied" /><span class="soft">${size(done)} of ${size(total)}</span>`}
    ${may("operator") && html`<button onClick=${() => act("It was cancelled.", () => api.post(`${path}/cancel`))}>Cancel</button>`}</div>`;
}

const Outcome = ({ operation: { failure } }) => (failure?.code === "cancelled" ? html`<span class="soft">${failure.why}</span>`
  : failure ? html`<${State} look="bad" word="failed" /> <span class="soft">${failure.why}</span>` : html`<${State} look="ok" word="done" />`);

function Operations() {
  const all = (useAsked("/v1/volume-operations?limit=1000", events.value).value?.items ?? []).toReversed();
  const shown = [...all.filter(isActive), ...all.filter((one) => !isActive(one)).slice(0, FINISHED_SHOWN)];
  return shown.length > 0 && html`<${Panel} title="Moves, backups and restores" id="operations">
    <div class="wide"><table class="stack"><thead><tr><th>What</th><th>Node</th><th>State</th><th>Started</th></tr></thead>
      <tbody>${shown.map((one) => html`<tr key=${one.id}><td>${KINDS[one.kind]} of <code>${list(one.volumes)}</code></td><td><${NodeLink} name=${one.target} /></td>
        <td class="whole"><${isActive(one) ? Running : Outcome} operation=${one} /></td><td class="soft spare"><${Ago} at=${one.started_at} /></td></tr>`)}</tbody></table></div><//>`;
}

export function Volumes() {
  const page = useAsked("/v1/volumes?limit=1000", events.value).value;
  const settings = useAsked("/v1/cluster/settings", events.value).value;
  const [sizes, setSizes] = useState({});
  if (!page || !settings) return null;
  const sizeOf = (one) => sizes[one.node_id]?.[one.engine_name];
  const byNode = [...Map.groupBy(page.items.filter(isUp), (one) => one.node_id)];
  const repository = settings.volume_repository;
  const shown = merged(page.items).filter((one) => matches(filter.value, one.name, one.node_name, ...one.jobs));
  return html`<${Operations} />
    ${byNode.map(([node, own]) => html`<${Measure} key=${node} node=${node} copies=${own.map((one) => one.engine_name).join()} onSizes=${setSizes} />`)}
    <${Panel} title="Volumes" id="volumes" note=${repository ? `backed up to ${repository}` : "not backed up"} actions=${html`<${Command} text=${repository ? "cube volume ls" : "cube cluster settings volume_repository=ADDRESS"} />`}>
    ${shown.length ? html`<div class="wide"><table class="stack"><thead><tr><th>Volume</th><th>Node</th><th>Used by</th><th>Size</th><th>Backup</th><th>If the node is lost</th><th><span class="unseen">Actions</span></th></tr></thead>
      <tbody>${shown.map((one) => html`<tr key=${one.key}><td><code>${one.name}</code></td>
        <td>${one.lost ? html`<${State} look="bad" word="lost with ${one.node_name}" />` : html`<${NodeLink} name=${one.node_name} /> ${!isUp(one) && html`<${State} look="bad" word="not ready" />`}`}</td>
        <td class="spare"><span class="addresses">${one.jobs.map((job) => html`<a href=${href(`jobs/${job}`)}>${job}</a>`)}</span></td>
        <td>${sizeOf(one) == null ? html`<span class="soft">–</span>` : size(sizeOf(one))}</td>
        <td class="whole"><${Backup} volume=${one} /></td><td class="soft spare">${loss(one)}</td><td class="whole"><${Actions} volume=${one} hasRepository=${Boolean(repository)} /></td></tr>`)}</tbody></table></div>`
    : html`<p class="empty">${filter.value ? `No volume matches “${filter.value}”.` : "No task has a volume."}</p>`}
    ${page.next && html`<p class="empty">These are the first volumes by name. The command lists all.</p>`}<//>`;
}
