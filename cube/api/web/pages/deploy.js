// Deploys a pasted or uploaded file. The plan comes first, and applies only to the text and job version that it was made for.
import { api } from "../lib/api.js";
import { html, useState } from "../lib/html.js";
import { changesOf, mediaTypeOf } from "../lib/jobtext.js";
import { go } from "../lib/router.js";
import { may, status } from "../lib/store.js";
import { act } from "../parts/confirm.js";
import { Change, Command, Panel } from "../parts/widgets.js";

const FILE_BYTES_MAX = 1 << 20; // the API accepts less, and says so; a much larger file would freeze the page
const COUNTS = { create: "Create", replace: "Replace", update_in_place: "In place", stop: "Stop", unplaced: "Unplaced" };

const send = (path, { text, name }, headers) =>
  api.post(`${path}?origin=files${name && `&project=${encodeURIComponent(name)}`}`, new Blob([text]), { "Content-Type": mediaTypeOf(text), ...headers });

function titleOf({ name, version, changed, changes }) {
  if (!version) return `${name} is new`;
  if (!changed) return `${name} v${version} already matches the file`;
  return changes.length ? `${name} v${version} → v${version + 1}` : `${name} v${version} would be started again`;
}

const Notes = ({ title, look = "", lines }) => lines.length > 0 && html`<section aria-label=${title}><b class=${look}>${title}</b><ul>${lines.map((line) => html`<li>${line}</li>`)}</ul></section>`;

const Groups = ({ groups }) => html`<table><thead><tr><th>Group</th>${Object.values(COUNTS).map((name) => html`<th>${name}</th>`)}</tr></thead>
  <tbody>${Object.entries(groups).map(([name, group]) => html`<tr><td>${name}</td>${Object.keys(COUNTS).map((key) => html`<td>${group[key] || "–"}</td>`)}</tr>`)}</tbody></table>`;

function Plan({ plan, isBusy, onDeploy }) {
  const [agrees, setAgrees] = useState(false);
  const losses = plan.losses ?? [];
  const changes = changesOf(plan);
  const troubles = [...plan.explanations.map((one) => `${one.group}: ${one.summary}`), plan.fails && `the rollout would fail: ${plan.fails}`, plan.cut];
  return html`<${Panel} title="Plan" id="plan" note=${titleOf(plan)}><div class="form">
    ${changes.length > 0 && html`<ul class="diff">${changes.map((one) => html`<${Change} one=${one} />`)}</ul>`}
    <${Groups} groups=${plan.groups} />
    <${Notes} title="Other jobs that change" lines=${plan.others.map((one) => one.job)} />
    <${Notes} title="Problems" look="bad" lines=${troubles.filter(Boolean)} />
    <${Notes} title="Warnings" lines=${plan.warnings.filter((line) => !losses.includes(line))} />
    <${Notes} title="What would be lost" look="bad" lines=${losses} />
    ${!may("deployer") ? html`<p class="soft">Your token can plan, but not deploy.</p>` : plan.changed && html`
      ${losses.length > 0 && html`<label class="check"><input type="checkbox" checked=${agrees} onChange=${() => setAgrees(!agrees)} />Replace job ${plan.name} anyway</label>`}
      <div class="row"><button class="main ${losses.length ? "danger" : ""}" disabled=${isBusy || (losses.length > 0 && !agrees)} onClick=${onDeploy}>Deploy ${plan.name}</button>
        <span class="soft push small">cluster ${status.value.cluster_name}</span></div>`}
  </div><//>`;
}

export function Deploy() {
  const [file, setFile] = useState({ text: "", name: "" });
  const [answer, setAnswer] = useState({}); // { file, plan } or { file, error }
  const [isBusy, setBusy] = useState(false);
  const { plan, error } = answer.file === file ? answer : {};

  async function attempt(run) {
    setBusy(true);
    await run().catch((problem) => setAnswer({ file, error: problem.status === 412 ? "The job has changed since this plan was made, so nothing was deployed. Show the plan again." : `${problem.message}\n${problem.hint ?? ""}` }));
    setBusy(false);
  }
  function showPlan(event) {
    event.preventDefault();
    setAnswer({}); // a new plan needs a new confirmation
    attempt(async () => setAnswer({ file, plan: await send("/v1/jobs/plan", file) }));
  }
  const deploy = () => attempt(async () => {
    const done = await send("/v1/jobs", file, plan.version ? { "If-Match": `"${plan.version}"` } : { "If-None-Match": "*" });
    act(`${done.name} v${done.version} was submitted.`, () => go(`jobs/${done.name}`));
  });
  const upload = ({ target }) => attempt(async () => {
    const [chosen] = target.files;
    if (chosen?.size > FILE_BYTES_MAX) throw new Error(`${chosen.name} is too large for a job file.`);
    if (chosen) setFile({ ...file, text: await chosen.text() });
    target.value = ""; // so that the same file can be chosen again after it was edited
  });

  return html`<h1>Deploy</h1>
    <${Panel} title="File" id="file" actions=${html`<${Command} text="cube run FILE" />`}><form class="form" onSubmit=${showPlan}>
      <label>Compose file or job file<textarea rows="14" wrap="off" spellcheck="false" autocomplete="off" value=${file.text} onInput=${({ target }) => setFile({ ...file, text: target.value })} /></label>
      <div class="row">
        <label>Or upload one<input type="file" accept=".yaml,.yml,.toml,.json" onChange=${upload} /></label>
        <label>Job name, if a compose file has none<input value=${file.name} spellcheck="false" onInput=${({ target }) => setFile({ ...file, name: target.value.trim() })} /></label>
      </div>
      <p class="soft small">Only this text is sent. For a project with builds, variables or files beside it, use the command line.</p>
      ${error && html`<p class="bad error" role="alert">${error}</p>`}
      <div><button class=${plan ? "" : "main"} disabled=${isBusy || !file.text.trim()}>Show the plan</button></div>
    </form><//>
    ${plan && html`<${Plan} plan=${plan} isBusy=${isBusy} onDeploy=${deploy} />`}`;
}
