// The task page: state, history, logs and resource usage.
import { api } from "../lib/api.js";
import { useAsked } from "../lib/fetching.js";
import { html } from "../lib/html.js";
import { lookOf, wordOf } from "../lib/appearance.js";
import { href } from "../lib/router.js";
import { second } from "../lib/clock.js";
import { findTask, may } from "../lib/store.js";
import { useUsage } from "../lib/usage.js";
import { cores, plural, size, time } from "../lib/text.js";
import { ask } from "../parts/confirm.js";
import { Age, Facts, Mark, NodeLink, Panel } from "../parts/widgets.js";
import { Chart } from "../parts/chart.js";
import { Forward } from "../parts/forward.js";
import { Logs } from "../parts/logs.js";
import { TerminalPanel } from "../parts/terminal.js";
import { Missing } from "./missing.js";

const LOOK_S = 5; // seconds between usage samples
const STATE_LOOKS = { running: "ok", pending: "bad", failed: "bad", rejected: "bad", lost: "bad", completed: "leave", stopping: "leave" };
const BYTES = Array.from({ length: 34 }, (_, n) => 2 ** (n + 8)); // byte axes use powers of two
const rate = (bytes) => `${size(bytes)}/s`;

const Charts = ({ stats }) => html`<${Panel} title="Last 10 minutes" id="charts"><div class="body charts">
  <${Chart} title="CPU, cores" at=${stats.at} lines=${[{ name: "cpu", values: stats.cpu }]} text=${cores} least=${0.05} />
  <${Chart} title="Memory" at=${stats.at} lines=${[{ name: "memory", values: stats.memory }]} text=${size} steps=${BYTES} />
  ${stats.received.at(-1) != null && html`<${Chart} title="Network" at=${stats.at} lines=${[{ name: "in", values: stats.received }, { name: "out", values: stats.sent }]} text=${rate} steps=${BYTES} />`}
</div><//>`;

const Checks = ({ checks }) => html`<${Panel} title="Checks" id="checks"><ul class="lines">
  ${checks.map((check) => html`<li key=${check.name}><div class="row"><${Mark} look=${check.passing ? "ok" : "warn"} label=${check.passing ? "passing" : "failing"} /><code>${check.target}</code><span class="push soft">every ${check.every} s</span></div>
    <span class=${check.passing ? "soft" : "warn"}>${check.answer}</span></li>`)}</ul><//>`;

const History = ({ task }) => html`<${Panel} title="History" id="history" note=${task.restarts > 0 && plural(task.restarts, "restart")}><ol class="lines history">
  ${[...task.history].reverse().slice(0, 12).map((entry) => html`<li key=${entry.at + entry.state}>
    <${Mark} look=${STATE_LOOKS[entry.state] ?? "wait"} /><div>${entry.state}${entry.message && html`<div class="soft small">${entry.message}</div>`}</div><small class="soft" title=${entry.at}>${time(entry.at)}</small></li>`)}
</ol><//>`;

export function Task({ name }) {
  const task = findTask(name);
  return task ? html`<${Known} task=${task} name=${name} />` : html`<${Missing} what="task" name=${name} />`;
}

function Known({ task, name }) {
  const again = Math.floor(second.value / LOOK_S);
  const checks = useAsked(`/v1/tasks/${name}`, again).value?.checks ?? [];
  const stats = useUsage(task);
  const restart = () => ask({ title: `Restart ${name}`, text: "The task will stop and start again on the same node.", button: "Restart", done: `${name} is restarting.`, command: `cube task restart ${name}`, run: () => api.post(`/v1/tasks/${task.id}/restart`) });
  const stop = () => ask({ title: `Stop ${name}`, text: "This one-off command will stop and will not run again.", button: "Stop", done: `${name} is stopping.`, command: `cube task stop ${name}`, run: () => api.remove(`/v1/tasks/${task.id}`) });
  const look = lookOf(task);
  const first = Object.values(task.ports).find((port) => port.protocol !== "udp");
  const ports = Object.entries(task.ports).map(([port, { host, target, address }]) => html`<div>${address ? `${address}:${host}` : html`<a href="http://${task.address}:${host}/" target="_blank" rel="noreferrer">${task.address}:${host}</a>`} <span class="soft">→ ${target} ${port}</span></div>`);
  return html`
    <header class="title">
      <div><p class="soft crumb"><a href=${href(`jobs/${task.job}`)}>${task.job}</a> / ${task.group}</p>
        <h1><${Mark} look=${look} label=${wordOf(task)} />${task.name}</h1>
        <p class="row dots"><span class="state ${look}">${wordOf(task)}</span><span><${NodeLink} name=${task.node_name} /></span><span>v${task.version}</span>${task.state === "running" && html`<span>up <${Age} at=${task.started_at} /></span>`}</p>
        ${task.message && look !== "ok" && html`<p class="state ${look}">${task.message}</p>`}</div>
      <div class="row">${may("deployer") && (task.one_off ? html`<button class="danger" onClick=${stop}>Stop…</button>` : html`<button onClick=${restart}>Restart</button>`)}</div>
    </header>
    <div class="split">
      <div>${task.node_id && html`<${Logs} key=${task.id} name=${task.name} path=${`/v1/tasks/${task.id}/logs?format=json`} />`}${stats.at.length > 1 && html`<${Charts} stats=${stats} />`}${task.node_id && may("operator") && html`<${TerminalPanel} task=${task} />`}</div>
      <div>
        ${checks.length > 0 && html`<${Checks} checks=${checks} />`}
        <${History} task=${task} />
        <${Panel} title="Details" id="details"><div class="body"><${Facts} rows=${[["Image", task.image && html`<code>${task.image}</code>`], ["Address", ports.length > 0 && ports], ["Connect", task.state === "running" && html`<${Forward} name=${name} port=${first?.target || first?.host} />`], [task.driver === "docker" ? "Container" : "Process", html`<code>${task.handle}</code>`], ["Task ID", html`<code>${task.id}</code>`], ["Exit code", task.exit_code], ["Driver", task.driver]]} /></div><//>
      </div>
    </div>`;
}
