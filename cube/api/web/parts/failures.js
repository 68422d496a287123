// The failed attempts that the nodes keep of a job, newest first. Each one opens to show its output.
import { wholeLog } from "../lib/api.js";
import { pieces } from "../lib/ansi.js";
import { useAsked } from "../lib/fetching.js";
import { html, useState } from "../lib/html.js";
import { Ago, Command, Panel } from "./widgets.js";

const SHOWN = 10;

function Failure({ job, one }) {
  const [text, setText] = useState("Loading …");
  const read = () => wholeLog(`/v1/jobs/${job}/logs?failed=only&failure=${one.id}`).then((log) => log.text()).then(setText, (problem) => setText(problem.message));
  return html`<li><details onToggle=${({ target }) => target.open && read()}>
    <summary><b>${one.task}</b> <span class="soft">v${one.version}, attempt ${one.attempt}, on ${one.node}, <${Ago} at=${one.at} /></span> <code class="bad">${one.message}</code></summary>
    <pre class="kept" tabindex="0">${pieces(text.replaceAll(` ${one.task} `, " ")).map(({ text, look }) => html`<span class=${look}>${text}</span>`)}</pre>
  </details></li>`;
}

// `again` changes whenever there may be a new failure.
export function Failures({ job, again }) {
  const [isWhole, setWhole] = useState(false);
  const { items = [], total = 0, missing = {} } = useAsked(`/v1/jobs/${job}/failures`, again).value ?? {};
  const silent = Object.keys(missing);
  if (!total && !silent.length) return null;
  const newest = [...items].reverse();
  const shown = isWhole ? newest : newest.filter((one, at) => !at || !one.repeat).slice(0, SHOWN);
  return html`<${Panel} title="Failed attempts" id="failures" note=${total > shown.length && `${shown.length} of ${total}`}
      actions=${shown.length < items.length && html`<button type="button" onClick=${() => setWhole(true)}>Show more</button>`}><ol class="lines">
    ${shown.map((one) => html`<${Failure} key=${one.id} job=${job} one=${one} />`)}
    ${silent.length > 0 && html`<li class="soft">${silent.length > 1 ? `${silent.length} nodes are down or not responding` : `${silent[0]}: ${missing[silent[0]]}`}, so failed attempts may be missing.</li>`}
    ${total > 0 && html`<li><div class="row"><${Command} text="cube logs ${job} --failed" /></div></li>`}
  </ol><//>`;
}
