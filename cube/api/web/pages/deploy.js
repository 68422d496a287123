// Deploys a pasted or uploaded file. The plan comes first, and applies only to the text and job version that it was made for.
import { api } from "../lib/api.js";
import { html, useState } from "../lib/html.js";
import { changesOf, mediaTypeOf, variablesOf } from "../lib/jobtext.js";
import { go } from "../lib/router.js";
import { may, status } from "../lib/store.js";
import { act } from "../parts/confirm.js";
import { verdictOf } from "../parts/forecast.js";
import { Change, Command, Panel } from "../parts/widgets.js";

const FILE_BYTES_MAX = 1 << 20; // the API accepts less, and says so; a much larger file would freeze the page
const COUNTS = { create: "Create", replace: "Replace", update_in_place: "In place", stop: "Stop", unplaced: "Unplaced" };

const FIELDS_MAX = 200; // further variables can go into .env
const isCompose = (text) => Boolean(text.trim()) && mediaTypeOf(text) === "application/yaml";
const namesOf = (text, more) => [...new Set([...variablesOf(text), ...more])].slice(0, FIELDS_MAX);

// Send the file. Only the variables that have a field on the page, and a value in it, go with it.
function send(path, { text, name, values, dotenv }, names, query = {}, headers = {}) {
  const url = `${path}?${new URLSearchParams({ origin: "files", ...(name && { project: name }), ...query })}`;
  if (!isCompose(text)) return api.post(url, new Blob([text]), { "Content-Type": mediaTypeOf(text), ...headers });
  const variables = Object.fromEntries([...values].filter(([key, value]) => value && names.includes(key)));
  return api.post(url, { compose: text, variables, dotenv }, { "Content-Type": "application/vnd.cube.compose+json", ...headers });
}

const Variables = ({ names, file, setFile }) => html`
  ${names.length > 0 && html`<div class="row" role="group" aria-label="Variables">${names.map((name) => html`<label key=${name}>${name}
    <input value=${file.values.get(name) ?? ""} spellcheck="false" autocomplete="off" onInput=${({ target }) => setFile({ ...file, values: new Map(file.values).set(name, target.value) })} /></label>`)}</div>`}
  <label>Contents of .env, for the variables that are not filled in<textarea rows="4" wrap="off" spellcheck="false" autocomplete="off" value=${file.dotenv} onInput=${({ target }) => setFile({ ...file, dotenv: target.value })} /></label>`;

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
  const [acceptsDefaults, setAcceptsDefaults] = useState(false);
  const unset = Object.values(plan.unset_variables ?? {});
  const losses = (plan.losses ?? []).filter((line) => !unset.includes(line));
  const isConfirmed = (agrees || !losses.length) && (acceptsDefaults || !unset.length);
  const changes = changesOf(plan);
  const troubles = [...plan.explanations.map((one) => `${one.group}: ${one.summary}`), plan.fails && `the rollout would fail: ${plan.fails}`, plan.cut];
  return html`<${Panel} title="Plan" id="plan" note=${titleOf(plan)}><div class="form">
    <${Notes} title="Warnings and notes" lines=${plan.warnings.filter((line) => !losses.includes(line))} />
    ${changes.length > 0 && html`<ul class="diff">${changes.map((one) => html`<${Change} one=${one} />`)}</ul>`}
    <${Groups} groups=${plan.groups} />
    <${Notes} title="If a host dies" lines=${(plan.projects ?? []).map(verdictOf)} />
    <${Notes} title="Other jobs that change" lines=${plan.others.map((one) => one.job)} />
    <${Notes} title="Problems" look="bad" lines=${troubles.filter(Boolean)} />
    <${Notes} title="Variables without a value" look="bad" lines=${unset} />
    <${Notes} title="What is at risk" look="bad" lines=${losses} />
    ${!may("deployer") ? html`<p class="soft">Your token can plan, but not deploy.</p>` : plan.changed && html`
      ${unset.length > 0 && html`<label class="check"><input type="checkbox" checked=${acceptsDefaults} onChange=${() => setAcceptsDefaults(!acceptsDefaults)} />Deploy without these variables</label>`}
      ${losses.length > 0 && html`<label class="check"><input type="checkbox" checked=${agrees} onChange=${() => setAgrees(!agrees)} />${plan.version ? "Replace" : "Deploy"} job ${plan.name} anyway</label>`}
      <div class="row"><button class="main ${losses.length ? "danger" : ""}" disabled=${isBusy || !isConfirmed} onClick=${() => onDeploy(acceptsDefaults)}>Deploy ${plan.name}</button>
        <span class="soft push small">cluster ${status.value.cluster_name}</span></div>`}
  </div><//>`;
}

export function Deploy() {
  const [file, setFile] = useState({ text: "", name: "", values: new Map(), dotenv: "" });
  const [reported, setReported] = useState([]); // variables that only a plan finds, such as COMPOSE_PROFILES
  const names = namesOf(file.text, reported);
  const [answer, setAnswer] = useState({}); // { file, names, plan } or { file, error }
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
    attempt(async () => {
      const made = await send("/v1/jobs/plan", file, names);
      setReported([...Object.keys(made.unset_variables ?? {}), ...reported.filter((name) => file.values.get(name))]);
      setAnswer({ file, names, plan: made });
    });
  }
  const deploy = (acceptsDefaults) => attempt(async () => {
    const done = await send("/v1/jobs", file, answer.names, acceptsDefaults ? { accept_defaults: true } : {}, plan.version ? { "If-Match": `"${plan.version}"` } : { "If-None-Match": "*" });
    const waits = `${done.name} will be deployed if its new image can read the database. A major upgrade needs cube run.`;
    act(done.operation_id ? waits : `${done.name} v${done.version} was submitted.`, () => go(`jobs/${done.name}`));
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
      ${isCompose(file.text) && html`<${Variables} names=${names} file=${file} setFile=${setFile} />`}
      <p class="soft small">For a project with builds, or with additional files, use the command line.</p>
      ${error && html`<p class="bad error" role="alert">${error}</p>`}
      <div><button class=${plan ? "" : "main"} disabled=${isBusy || !file.text.trim()}>Show the plan</button></div>
    </form><//>
    ${plan && html`<${Plan} plan=${plan} isBusy=${isBusy} onDeploy=${deploy} />`}`;
}
