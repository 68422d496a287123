// The API reference, generated entirely from the node's OpenAPI document.
import { useAsked } from "../lib/fetching.js";
import { addStyles } from "../lib/files.js";
import { filter, matches } from "../lib/filter.js";
import { html, useEffect, useRef, useState } from "../lib/html.js";
import { curl, keysOf, kind, limits, operations } from "../lib/openapi.js";
import { href } from "../lib/router.js";
import { plural } from "../lib/text.js";
import { Command, Panel } from "../parts/widgets.js";

const OPENED_MAX = 2; // expand the operations if the filter matches no more than this

// Render `code` and **bold** in descriptions.
const prose = (text = "") => text.split(/(`[^`]+`|\*\*[^*]+\*\*)/).map((part) =>
  part[0] === "`" ? html`<code>${part.slice(1, -1)}</code>` : part.startsWith("**") ? html`<b>${part.slice(2, -2)}</b>` : part);

// Collapsed content is not rendered, because the job schema alone has two hundred keys.
function Fold({ label, open = false, children }) {
  const [isOpen, setOpen] = useState(open);
  useEffect(() => setOpen(open), [open]);
  return html`<details open=${isOpen} onToggle=${(event) => setOpen(event.currentTarget.open)}><summary>${label}</summary>${isOpen && children()}</details>`;
}

const Keys = ({ doc, keys }) => html`<dl class="facts keys-of">${Object.entries(keys).map(([name, schema]) => {
  const inner = keysOf(doc, schema);
  const type = html`<span class="type">${kind(schema)}</span> <span class="soft">${limits(schema)}</span>`;
  return html`<dt><code>${name}</code></dt><dd>${inner ? html`<${Fold} label=${type}>${() => html`<${Keys} doc=${doc} keys=${inner} />`}<//>` : type}${schema.description && html`<p class="soft">${prose(schema.description)}</p>`}</dd>`;
})}</dl>`;

function Shape({ doc, schema }) {
  const keys = schema && keysOf(doc, schema);
  return keys && html`<${Fold} label=${html`Keys of <span class="type">${kind(schema)}</span>`}>${() => html`<${Keys} doc=${doc} keys=${keys} />`}<//>`;
}

const Sample = ({ value }) => value != null && html`<pre class="sample" tabindex="0">${typeof value === "string" ? value : JSON.stringify(value, null, 2)}</pre>`;

const Parameters = ({ all }) => all.length > 0 && html`<h3>Parameters</h3><dl class="facts">
  ${all.map((one) => html`<dt><code>${one.name}</code> <span class="soft">${one.in}</span></dt>
    <dd>${prose(one.description)} <span class="type">${kind(one.schema)}</span> <span class="soft">${limits(one.schema)}</span></dd>`)}</dl>`;

const Operation = ({ doc, one }) => html`<div class="operation">
  <p>${prose(one.text)} <a href=${href(`api/${one.id}`)}>Link to this</a></p>
  <${Command} text=${curl(one, location.origin)} />
  <${Parameters} all=${one.parameters} />
  ${one.body && html`<h3>Body <span class="soft">${[one.body.media, ...one.body.others].join(", ")}${!one.body.required && "; optional"}</span></h3>
    <${Sample} value=${one.body.example} /><${Shape} doc=${doc} schema=${one.body.schema} />`}
  ${one.answers.filter((answer) => answer.good).map((answer) => html`<h3>${answer.status} ${answer.text} <span class="soft">${answer.media}</span></h3>
    <${Sample} value=${answer.example} /><${Shape} doc=${doc} schema=${answer.schema} />`)}
  <p class="soft">Errors: ${one.answers.filter((answer) => !answer.good).map((answer) => answer.status).join(", ")}</p></div>`;

function Row({ doc, one, open, wanted }) {
  const row = useRef();
  useEffect(() => void (wanted && row.current.scrollIntoView()), [wanted]);
  const label = html`<code class="method">${one.method}</code><code class="path">${one.path}</code><span>${prose(one.summary)}</span><span class="tag">${one.role || "open"}</span>`;
  return html`<li ref=${row}><${Fold} label=${label} open=${open || wanted}>${() => html`<${Operation} doc=${doc} one=${one} />`}<//></li>`;
}

const Errors = ({ doc }) => html`<${Panel} title="Errors" id="errors" note="problem+json, with a machine-readable code"><dl class="facts body">
  ${Object.entries(doc.components.responses).map(([status, told]) => html`<dt>${status}</dt><dd>${told.description.split("\n").map((line) => html`<div>${prose(line.replace(/^- /, ""))}</div>`)}</dd>`)}</dl><//>`;

export function Reference({ name }) {
  const { value: doc, problem } = useAsked("/v1/openapi.json");
  useEffect(() => addStyles("pages/reference.css"), []);
  if (problem) return html`<p class="empty">${problem.message}</p>`;
  if (!doc) return html`<div class="bones" aria-busy="true" aria-label="Loading"><i /><i /><i /></div>`;
  const shown = operations(doc).filter((one) => matches(filter.value, one.method, one.path, one.summary, one.tag, one.role));
  const open = filter.value && shown.length <= OPENED_MAX;
  return html`<header class="title"><div><h1>API</h1><p class="soft">${plural(shown.length, "operation")} of Cube ${doc.info.version}. Also available as <a href="/v1/openapi.json" target="_blank">openapi.json</a>.</p></div></header>
    <div class="reference">
      ${!filter.value && html`<${Panel} title="Summary" id="about"><div class="body about">${doc.info.description.trim().split("\n\n").map((text) => html`<p>${prose(text)}</p>`)}</div><//>`}
      ${doc.tags.map((tag) => [tag, shown.filter((one) => one.tag === tag.name)]).filter(([, all]) => all.length).map(([tag, all]) => html`
        <${Panel} key=${tag.name} title=${tag.name[0].toUpperCase() + tag.name.slice(1)} id="tag-${tag.name}" note=${tag.description}>
          <ul class="lines">${all.map((one) => html`<${Row} key=${one.id} doc=${doc} one=${one} open=${open} wanted=${one.id === name} />`)}</ul><//>`)}
      ${!shown.length && html`<p class="empty">Nothing matches “${filter.value}”.</p>`}
      ${!filter.value && html`<${Errors} doc=${doc} />`}</div>`;
}
