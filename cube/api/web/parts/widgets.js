// Small components shared by all pages.
import { html, useLayoutEffect, useRef, useState } from "../lib/html.js";
import { LOOKS, lookOf, wordOf } from "../lib/appearance.js";
import { href } from "../lib/router.js";
import { age, ago, cores, moment, size } from "../lib/text.js";

// Icons on a 12 × 12 grid: a solid square is healthy, a hollow one in transition, a triangle a warning, a cross a failure.
const SHAPES = {
  ok: "M2 2h8v8h-8z",
  wait: "M2.5 2.5h7v7h-7z",
  leave: "M2.5 6h7",
  warn: "M6 .8 11.6 11H.4z",
  bad: "M3 .9 6 3.9 9 .9 11.1 3 8.1 6l3 3L9 11.1l-3-3-3 3L.9 9l3-3-3-3z",
  good: "M1.5 6.5 4.5 9.5 10.5 2.5",
};

export const Mark = ({ look, label }) =>
  html`<svg class="mark ${look}" viewBox="0 0 12 12" role=${label ? "img" : undefined} aria-label=${label} aria-hidden=${label ? undefined : "true"}>
    <path d=${SHAPES[look]} /></svg>`;

export const State = ({ look, word }) => html`<span class="state ${look}"><${Mark} look=${look} />${word ?? LOOKS[look]}</span>`;
export const TaskState = ({ task }) => html`<${State} look=${lookOf(task)} word=${wordOf(task)} />`;

export const TaskLink = ({ name, to = name }) => html`<a class="name" href=${href(`tasks/${to}`)}>${name}</a>`;
export const NodeLink = ({ name }) => (name ? html`<a class="plain" href=${href(`nodes/${name}`)}>${name}</a>` : html`<span class="soft">–</span>`);
export const Age = ({ at }) => html`<time datetime=${at} title=${at && moment(at)}>${age(at)}</time>`;

export const Ago = ({ at }) => html`<time datetime=${at} title=${at && moment(at)}>${ago(at)}</time>`;

export function Command({ text }) {
  const [copied, setCopied] = useState(false);
  const copy = async ({ currentTarget: button }) => {
    const done = await navigator.clipboard?.writeText(text).then(() => true, () => false);
    if (!done) getSelection().selectAllChildren(button.previousElementSibling), document.execCommand("copy"); // the only method that works over plain HTTP
    setCopied(true);
    setTimeout(() => setCopied(false), 1500);
  };
  return html`<span class="command"><code>${text}</code>
    <button type="button" onClick=${copy} aria-label="Copy: ${text}">${copied ? "copied" : "copy"}</button></span>`;
}

export const Panel = ({ title, id, note, actions, first, children }) => html`
  <section class="panel ${first ? "first" : ""}" aria-labelledby=${id}>
    <header><h2 id=${id}>${title}</h2>${note && html`<span class="soft">${note}</span>`}${actions && html`<div class="row push">${actions}</div>`}</header>
    ${children}
  </section>`;

const share = (part, whole) => `${whole ? Math.min(100, (100 * part) / whole) : 0}%`;

// Omit the first unit if both are the same: "2.1 / 32 GiB".
const short = (part, whole) => (part.split(" ")[1] === whole.split(" ")[1] ? part.split(" ")[0] : part);

// Usage covers the whole host, including other software. Reservations are a share of Cube's capacity.
function Meter({ label, node, of, text }) {
  const [capacity, reserved, used] = [node.capacity[of], node.reserved[of], node.used?.[of]];
  const host = node.host?.[of] || capacity;
  const style = { "--reserved": share(reserved, capacity), "--used": share(used ?? 0, host) };
  return html`<div class="meter" title="${text(used)} used of ${text(host)}; ${text(reserved)} reserved of ${text(capacity)}">
    <span>${label}</span>
    <span class="track"><i class="reserved" style=${style} /><i class="used ${used > 0.9 * host ? "high" : ""}" style=${style} /></span>
    <span>${used == null ? "–" : short(text(used), text(host))}<span class="unseen"> used, ${text(reserved)} reserved</span> / ${text(host)}</span>
  </div>`;
}
export const Meters = ({ node, disk }) => html`<div class="meters"><${Meter} label="CPU" of="cpu" node=${node} text=${cores} /><${Meter} label="Mem" of="memory" node=${node} text=${size} />
  ${disk && html`<${Meter} label="Disk" of="disk" node=${node} text=${size} />`}</div>`;

export const Progress = ({ done, of, label }) => html`
  <span class="track" role="progressbar" aria-label=${label} aria-valuenow=${done} aria-valuemax=${of}><i class="done" style=${{ "--done": share(done, of) }} /></span>`;

export const Facts = ({ rows }) => html`<dl class="facts">
  ${rows.filter((row) => row[1] != null && row[1] !== "" && row[1] !== false).map(([name, value]) => html`<dt>${name}</dt><dd>${value}</dd>`)}</dl>`;

// One line of a diff.
export const Change = ({ one }) => html`<li><span>${one.path}</span><span>${one.before != null && html`<del>${one.before}</del>`} ${one.after != null && html`<ins>${one.after}</ins>`}</span></li>`;

// A native modal dialog, which traps the focus and closes on Escape.
export function Dialog({ title, onClose, children }) {
  const box = useRef();
  useLayoutEffect(() => box.current.showModal(), []); // open before the user can press Escape
  return html`<dialog ref=${box} onClose=${onClose} aria-labelledby="dialog-title"><h2 id="dialog-title">${title}</h2>${children}</dialog>`;
}
