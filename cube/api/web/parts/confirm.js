// Runs every write action: asks for confirmation if it is risky, and reports the result in one line.
import { effect, html, signal, useState } from "../lib/html.js";
import { status } from "../lib/store.js";
import { Command, Dialog } from "./widgets.js";

const question = signal(null);
export const notice = signal(null); // { text, bad }
let timer = 0;

export async function act(done, run) {
  clearTimeout(timer);
  try {
    await run();
    notice.value = done && !question.value && { text: done }; // the action may have asked a further question
    timer = setTimeout(() => (notice.value = null), 6000);
  } catch (problem) {
    notice.value = { text: `${problem.message} ${problem.hint ?? ""}`, bad: true };
  }
}

// { title, text, command, fields: [{ name, label, value, type, options }], details(values), button, danger, done, run(values) }
export const ask = (one) => (question.value = one);
effect(() => status.value || (question.value = null)); // close the dialog on sign-out, so that the next user does not see it

// Run the action, but ask first if the agent expects it to weaken the protection of some data.
export function askIfWeakening(losses = [], action) {
  if (!losses.length) return action.run();
  ask({ ...action, danger: true, text: losses.map((line) => html`<p class="bad">${line}</p>`) });
}

const Check = ({ field, value, onInput }) => html`<label class="check"><input type="checkbox" checked=${Boolean(value)} onChange=${onInput} />${field.label}</label>`;

const Field = ({ field, value, onInput }) => html`<label>${field.label}
  ${field.options
    ? html`<select value=${value} onChange=${onInput}>${field.options.map((one) => html`<option value=${one.value ?? one}>${one.label ?? one}</option>`)}</select>`
    : html`<input type=${field.type ?? "text"} min="0" required=${field.type === "number"} value=${value} onInput=${onInput} placeholder=${field.hint} spellcheck="false" />`}</label>`;

function Question({ one }) {
  const [values, setValues] = useState(Object.fromEntries((one.fields ?? []).map((field) => [field.name, field.value ?? ""])));
  const close = () => (question.value = null);
  const submit = (event) => {
    event.preventDefault();
    close();
    act(one.done, () => one.run(values));
  };
  const set = (name) => (event) => setValues({ ...values, [name]: event.target.type === "checkbox" ? event.target.checked : event.target.value });
  return html`<${Dialog} title=${one.title} onClose=${close}><form onSubmit=${submit}>
    ${one.text && html`<div>${one.text}</div>`}
    ${one.fields?.map((field) => html`<${field.type === "checkbox" ? Check : Field} key=${field.name} field=${field} value=${values[field.name]} onInput=${set(field.name)} />`)}
    ${one.details?.(values)}
    ${one.command && html`<div class="row small soft">In a terminal <${Command} text=${typeof one.command === "function" ? one.command(values) : one.command} /></div>`}
    <div class="row">
      <button class="main ${one.danger ? "danger" : ""}">${one.button}</button>
      <button type="button" onClick=${close}>Cancel</button>
      <span class="soft push small">cluster ${status.value.cluster_name}</span>
    </div>
  </form><//>`;
}

export const Questions = () => question.value && html`<${Question} key=${question.value.title} one=${question.value} />`;
