// Live logs of a task or a job, merged by time, with search, an error filter and download. Scrolling up pauses them.
import { pieces } from "../lib/ansi.js";
import { followLogs, wholeLog } from "../lib/api.js";
import { html, still, useEffect, useLayoutEffect, useRef, useState } from "../lib/html.js";
import { plural, time } from "../lib/text.js";
import { act } from "./confirm.js";

const KEPT = 5000;
const SHOWN = 400; // earlier lines are available in the download
const LONGEST = 4000; // characters per line; 5,000 lines of 64 KiB would overload a phone
const BATCH_MS = 200;
// Detect errors by their text, because many programs log everything to stderr.
const TROUBLE = /\b(errors?|fatal|panic|exception|traceback|critical|failed|failure)\b/i;
const isTrouble = (line) => (line.request ? line.request.status >= 500 : TROUBLE.test(line.text));

// Clone the slice, which would otherwise keep the whole line in memory.
const short = (text) => (text.length > LONGEST ? `${structuredClone(text.slice(0, LONGEST))} … ${plural(text.length - LONGEST, "more character")}: see the download` : text);

function useLines(path) {
  const [lines, setLines] = useState([]);
  useEffect(() => {
    let [fresh, timer, number] = [[], 0, 0];
    const show = () => {
      const more = fresh;
      [fresh, timer] = [[], 0];
      setLines((old) => [...old, ...more].slice(-KEPT));
    };
    const onLine = (line) => {
      fresh.push({ ...line, text: short(line.text), number: number++ });
      if (fresh.length > KEPT) fresh.splice(0, fresh.length - KEPT);
      timer ||= setTimeout(show, BATCH_MS);
    };
    const stop = followLogs(path, onLine);
    return () => (clearTimeout(timer), setLines([]), stop());
  }, [path]);
  return lines;
}

async function download(name, path) {
  const link = Object.assign(document.createElement("a"), { href: URL.createObjectURL(await wholeLog(path)), download: `${name}.log` });
  link.click();
  URL.revokeObjectURL(link.href);
}

function Found({ text, word }) {
  const at = word ? text.toLowerCase().indexOf(word) : -1;
  return at < 0 ? text : html`${text.slice(0, at)}<mark>${text.slice(at, at + word.length)}</mark>${text.slice(at + word.length)}`;
}

const Line = still(({ line, who, word }) => html`<p class=${line.task ? undefined : "notice"}>
  <span class="at">${line.at && time(line.at)}</span>${!line.task && line.node && html`<span class="who">${line.node}</span>`}${who && html`<span class="who cut" title=${line.task}>${who}</span>`}
  <span class=${line.stream === "cube" ? "soft" : isTrouble(line) ? "error" : ""}>${pieces(line.text).map(({ text, look }) => html`<span class=${look}><${Found} text=${text} word=${word} /></span>`)}</span></p>`);

// `path` is the log's URL. `job` is the job's name if the log covers all its tasks. `requests` is the URL of its access log, if it has sites.
export function Logs({ name, path: output, job, requests }) {
  const [wantsRequests, setWantsRequests] = useState(false);
  const showsRequests = Boolean(requests) && wantsRequests;
  const path = showsRequests ? requests : output;
  const lines = useLines(path);
  const [text, setText] = useState("");
  const [errors, setErrors] = useState(false);
  const [last, setLast] = useState(null); // number of the last visible line while the user has scrolled up
  const follows = last === null;
  const box = useRef();
  useLayoutEffect(() => {
    if (follows && box.current) box.current.scrollTop = box.current.scrollHeight;
  });

  const word = text.toLowerCase();
  const chosen = lines.filter((line) => (follows || line.number <= last) && (!errors || isTrouble(line)) && (!word || line.text.toLowerCase().includes(word) || line.task.includes(word)));
  const onScroll = ({ target }) => setLast(target.scrollHeight - target.scrollTop - target.clientHeight < 30 ? null : last ?? lines.at(-1)?.number ?? null);
  return html`<section class="panel" aria-labelledby="logs">
    <header>
      <h2 id="logs">Logs</h2>
      ${!follows && html`<button type="button" class="quiet" onClick=${() => setLast(null)}>Paused: resume</button>`}
      <div class="row push">
        <input type="search" placeholder="Search" aria-label="Search the logs" size="12" value=${text} onInput=${(event) => setText(event.target.value)} />
        ${requests && html`<button type="button" aria-pressed=${showsRequests} onClick=${() => (setWantsRequests(!showsRequests), setLast(null))}>Requests</button>`}
        <button type="button" aria-pressed=${errors} onClick=${() => setErrors(!errors)}>Errors</button>
        <button type="button" onClick=${() => act("", () => download(name, path))}>Download</button>
      </div>
    </header>
    <div class="logs ${job ? "" : "one"}" ref=${box} onScroll=${onScroll} tabindex="0" role="log" aria-live="off" aria-labelledby="logs">
      ${chosen.slice(-SHOWN).map((line) => html`<${Line} key=${line.number} line=${line} word=${word} who=${job && line.task.slice(job.length + 1)} />`)}
      ${!chosen.length && html`<p class="none"><span class="soft">${lines.length ? "No matching lines." : showsRequests ? "No requests yet." : "No output yet."}</span></p>`}
    </div>
  </section>`;
}
