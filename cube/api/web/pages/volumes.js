// The volumes page: where each volume is, how old its standby and backup are, and the actions that move, back up, restore and fail it over.
import { api } from "../lib/api.js";
import { second } from "../lib/clock.js";
import { useAsked } from "../lib/fetching.js";
import { filter, matches } from "../lib/filter.js";
import { html, useEffect, useState } from "../lib/html.js";
import { href } from "../lib/router.js";
import { events, may, nodes } from "../lib/store.js";
import { age, duration, list, moment, size } from "../lib/text.js";
import { act, ask } from "../parts/confirm.js";
import { useForecast, Verdicts } from "../parts/forecast.js";
import { Ago, Command, NodeLink, Panel, Progress, State } from "../parts/widgets.js";

const FINISHED_SHOWN = 5;
const KINDS = { move: "Move", backup: "Backup", restore: "Restore", failover: "Failover", import: "Import", undo: "Undo" };
const STEPS = { "move holding": "last pass; tasks are stopped", "failover copying": "waiting for the old tasks' leases to expire", "failover holding": "switching to the copy" };
const STANDBY_WORDS = { no_node: "no node", no_copy: "no copy yet", failing: "failing", late: "late" };
const REFRESH_S = 5; // a standby's rounds cause no events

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
    text: html`<div class="bones"><p><b>${plan.label || list(plan.volumes)}</b>${plan.size_bytes != null && ` (${size(plan.size_bytes)})`} will ${plan.switchover ? "move" : "be copied"} from ${plan.source} to ${plan.target}.${plan.switchover && " The standby takes over, so nothing is copied unless a database has unlogged tables."}</p>
      ${plan.tasks.length > 0 && html`<p><b>${list(plan.tasks)}</b> will restart there.${delay}</p>`}<${Warnings} plan=${plan} /></div>`,
    run: () => api.post(pathOf(volume, "move"), { node }),
  });
}

function move(volume) {
  const options = nodes.value.filter((node) => node.id !== volume.node_id && node.status === "ready" && node.eligible && !node.draining).map((node) => node.name);
  if (!options.length) throw new Error("No other node accepts tasks.");
  ask({ title: `Move ${volume.name}`, button: "Next", fields: [{ name: "node", label: "To node", value: options[0], options }], run: ({ node }) => confirmMove(volume, node) });
}

async function confirmRestore(volume, { snapshot, as_name }) {
  const plan = await api.get(`${pathOf(volume, "restore")}?${new URLSearchParams({ ...(snapshot && { snapshot }), ...(as_name && { as_name }) })}`);
  const at = plan.until ?? plan.backup.at;
  const when = `${moment(at)} (${age(at)} ago)`;
  const effect = as_name
    ? html`<p>The backup of ${when} will become the new volume <b>${as_name}</b> on ${plan.target}. No task is affected.</p>`
    : html`<p><b>${list(plan.volumes)}</b> will go back to ${when}, on ${plan.target}. <b>Tasks will no longer see anything that was written since.</b></p>
      <p>${plan.tasks.length > 0 && `${list(plan.tasks)} will restart. `}${!volume.lost && `The current data is set aside on ${plan.source}, not deleted.`}</p>`;
  ask({
    title: `Restore ${volume.name} on ${plan.target}`, button: "Restore", danger: !as_name, done: `${volume.name} is being restored.`,
    text: html`<div class="bones">${effect}<${Warnings} plan=${plan} /></div>`,
    command: `cube volume restore ${volume.reference} --at ${plan.until ?? plan.backup.snapshot.slice(0, 8)}${as_name && ` --as ${as_name}`}`,
    run: () => api.post(pathOf(volume, "restore"), { ...(plan.until ? { at } : { snapshot: plan.backup.snapshot }), node: plan.target, as_name }),
  });
}

async function restore(volume) {
  const { backups, restorable, repository_failure: failure } = await api.get(pathOf(volume, "history"));
  if (failure) throw new Error(`The backups cannot be listed: ${failure.why}.`);
  if (!backups.length) throw new Error(`The repository has no backup of ${volume.name}.`);
  const options = backups.toReversed().map((one) => ({ value: one.snapshot, label: `${moment(one.at)} (${age(one.at)} ago)` }));
  if (restorable?.length) options.unshift({ value: "", label: "Up to the last archived commit" });
  ask({
    title: `Restore ${volume.name}`, button: "Next", run: (values) => confirmRestore(volume, values),
    fields: [{ name: "snapshot", label: "Backup", value: options[0].value, options }, { name: "as_name", label: "As a new volume (optional)", hint: `${volume.name}_check` }],
  });
}

async function failOver(volume) {
  const plan = await api.get(pathOf(volume, "failover"));
  ask({
    title: `Fail over ${volume.name} to ${plan.target}`, button: "Fail over", danger: true, done: `${volume.name} is failing over.`, command: `cube volume failover ${volume.reference}`,
    text: html`<div class="bones"><p><b>${plan.label || list(plan.volumes)}</b> will continue from the standby's copy on ${plan.target}.</p><ul>${plan.consequences.map((line) => html`<li>${line}</li>`)}</ul></div>`,
    run: () => api.post(pathOf(volume, "failover")),
  });
}

function Actions({ volume, hasRepository }) {
  if (volume.name.startsWith("/")) return null;
  if (volume.operation) return html`<${State} look="wait" word="in progress" />`;
  const isReadable = isUp(volume) && !volume.missing;
  return html`<div class="row">
    ${may("operator") && (volume.standby?.outlook || (volume.missing && volume.standby?.good_until)) && html`<button onClick=${() => act("", () => failOver(volume))}>Fail over…</button>`}
    ${may("operator") && isReadable && html`<button onClick=${() => act("", () => move(volume))}>Move…</button>`}
    ${may("deployer") && isReadable && hasRepository && html`<button onClick=${() => act(`${volume.name} is being backed up.`, () => api.post(pathOf(volume, "backup")))}>Back up</button>`}
    ${may("operator") && hasRepository && html`<button onClick=${() => act("", () => restore(volume))}>Restore…</button>`}</div>`;
}

// ---- Panels

function Backup({ volume }) {
  const { backup, backup_failure: failure, backup_interval: interval } = volume;
  if (volume.name.startsWith("/")) return html`<span class="soft">none: a host directory</span>`;
  const last = backup && html`<${Ago} at=${backup.at} />`;
  if (failure) return html`<${State} look="bad" word="failing" /> <span class="soft">${failure.why}; ${backup ? html`last backup ${last}` : "no backup"}</span>`;
  if (!backup) return interval ? html`<${State} look="warn" word="none yet" />` : html`<span class="soft">off</span>`;
  return html`${volume.backup_late && html`<${State} look="warn" word="late" /> `}${last}<span class="soft">${interval ? `, every ${duration(interval)}` : ", now off"}</span>`;
}

function Standby({ volume: { standby } }) {
  if (!standby) return html`<span class="soft">off</span>`;
  if (standby.reason && !standby.outlook) return html`<${State} look=${standby.problem ? "warn" : "wait"} word="not in sync" /> <span class="soft">${standby.problem || standby.reason}</span>`;
  const word = !standby.outlook && (STANDBY_WORDS[standby.status] || (standby.problem && "cannot take over"));
  return html`${word && html`<${State} look="warn" word=${word} /> `}${standby.in_sync ? `${standby.copy_node}, in sync${standby.lag_bytes ? `, ${size(standby.lag_bytes)} to replay` : ""}` : standby.good_until && html`${standby.copy_node}, <${Ago} at=${standby.good_until} />`}
    ${standby.status === "starting" && html`<span class="soft">${standby.node}, making the first copy</span>`}${word && html` <span class="soft">${standby.problem}</span>`}`;
}

// The cluster words these texts, so that their times agree with those of the command line and the notifications.
function Failovers({ volumes }) {
  const waiting = volumes.filter((one) => one.standby?.outlook);
  const unseen = [...Map.groupBy(volumes.filter((one) => one.failover), (one) => one.failover.id).values()].map(([first]) => first);
  const acknowledge = (one) => act("The failover was acknowledged.", () => api.post(`/v1/volumes/${encodeURIComponent(one.name)}@${one.node_id}/ack`));
  return waiting.length + unseen.length > 0 && html`<${Panel} title="Failovers" id="failovers"><div class="wide"><table class="stack"><tbody>
    ${waiting.map((one) => html`<tr key=${one.key}><td><code>${one.name}</code></td><td class="whole">${one.standby.outlook}</td><td></td></tr>`)}
    ${unseen.map((one) => html`<tr key=${one.failover.id}><td><code>${one.failover.project || one.name}</code></td><td class="whole">${one.failover.summary}</td>
      <td class="whole">${may("operator") && html`<button onClick=${() => acknowledge(one)}>Acknowledge</button>`}</td></tr>`)}</tbody></table></div><//>`;
}

// Measuring reads the whole directory tree, so each node is asked only when the page opens or its volumes change.
function Measure({ node, copies, onSizes }) {
  const sizes = useAsked(`/v1/nodes/${node}/volume-space`, copies).value?.sizes;
  useEffect(() => void (sizes && onSizes((all) => ({ ...all, [node]: sizes }))), [sizes]);
  return null;
}

// As in cube/cli/commands/volumes/listing.py.
function loss({ backup, standby, unchanged, backups_on_host, wal_archived, save_period }) {
  if (unchanged) return "lose nothing";
  const at = standby?.good_until;
  const utc = (time) => `${time.slice(0, 19).replace("T", " ")} UTC`;
  const who = standby?.keeps_quorum === false ? "quorum would be lost, so no failover" : "Cube asks first";
  if (standby?.in_sync) return `in sync: lose nothing${standby.automatic ? "" : `; ${who}`}`;
  if (standby?.unprotected_since && !standby.outlook) return `unprotected since ${utc(standby.unprotected_since)}`;
  if (backup && backups_on_host) return "may lose everything, with its backups";
  if (!at || backup?.at.slice(0, 19) > at.slice(0, 19)) return wal_archived ? "lose about the last minute" : backup ? `lose the last ${age(backup.at)}` : "lose everything";
  const unsaved = save_period ? `, and up to ${save_period} s unsaved` : "";
  if (standby.outlook) return `lose writes after ${utc(at)}${unsaved}`;
  return `lose the last ${age(at)}${unsaved}; ${standby.automatic ? "fails over automatically" : who}`;
}

function Running({ operation }) {
  const path = `/v1/volume-operations/${operation.id}`;
  const { done_bytes: done, total_bytes: total } = useAsked(path, second.value).value ?? {}; // progress causes no events
  return html`<div class="row copying"><${State} look="wait" word=${STEPS[`${operation.kind} ${operation.step}`] ?? "copying"} />
    ${total > 0 && html`<${Progress} done=${done} of=${total} label="Copied" /><span class="soft">${size(done)} of ${size(total)}</span>`}
    ${may("operator") && html`<button onClick=${() => act("The operation was cancelled.", () => api.post(`${path}/cancel`))}>Cancel</button>`}</div>`;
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

function Protection() {
  const projects = useForecast(events.value[0]?.index)?.projects?.filter((one) => matches(filter.value, one.job));
  return projects?.length > 0 && html`<${Panel} title="If a host dies" id="protection"><div class="form"><${Verdicts} projects=${projects} /></div><//>`;
}

export function Volumes() {
  const page = useAsked("/v1/volumes?limit=1000", `${events.value[0]?.index} ${Math.floor(second.value / REFRESH_S)}`).value;
  const settings = useAsked("/v1/cluster/settings", events.value).value;
  const [sizes, setSizes] = useState({});
  if (!page || !settings) return null;
  const sizeOf = (one) => sizes[one.node_id]?.[one.engine_name];
  const byNode = [...Map.groupBy(page.items.filter(isUp), (one) => one.node_id)];
  const repository = settings.volume_repository;
  const shown = merged(page.items).filter((one) => matches(filter.value, one.name, one.node_name, ...one.jobs));
  return html`<${Failovers} volumes=${merged(page.items)} /><${Operations} />
    ${byNode.map(([node, own]) => html`<${Measure} key=${node} node=${node} copies=${own.map((one) => one.engine_name).join()} onSizes=${setSizes} />`)}
    <${Panel} title="Volumes" id="volumes" note=${repository ? `backed up to ${repository}` : "not backed up"} actions=${html`<${Command} text=${repository ? "cube volume ls" : "cube cluster settings volume_repository=ADDRESS"} />`}>
    ${shown.length ? html`<div class="wide"><table class="stack"><thead><tr><th>Volume</th><th>Node</th><th>Used by</th><th>Size</th><th>Standby</th><th>Backup</th><th>If the node is lost</th><th><span class="unseen">Actions</span></th></tr></thead>
      <tbody>${shown.map((one) => html`<tr key=${one.key}><td><code>${one.name}</code>${one.target && html` <span class="soft">anonymous, at ${one.target}</span>`}</td>
        <td>${one.lost ? html`<${State} look="bad" word="lost with ${one.node_name}" />` : html`<${NodeLink} name=${one.node_name} /> ${(one.missing || !isUp(one)) && html`<${State} look="bad" word=${one.missing ? "data missing" : "not ready"} />`}`}</td>
        <td class="spare"><span class="addresses">${one.jobs.map((job) => html`<a href=${href(`jobs/${job}`)}>${job}</a>`)}</span></td>
        <td>${sizeOf(one) == null ? html`<span class="soft">–</span>` : size(sizeOf(one))}</td>
        <td class="whole"><${Standby} volume=${one} /></td><td class="whole"><${Backup} volume=${one} /></td><td class="soft spare">${loss(one)}</td><td class="whole"><${Actions} volume=${one} hasRepository=${Boolean(repository)} /></td></tr>`)}</tbody></table></div>`
    : html`<p class="empty">${filter.value ? `No volume matches “${filter.value}”.` : "No task has a volume."}</p>`}
    ${page.next && html`<p class="empty">Only the first volumes are shown. Run cube volume ls to list them all.</p>`}<//><${Protection} />`;
}
