// The API client. Requests return JSON or throw a Problem; events, logs and shells are streamed.
import { setServerTime } from "./clock.js";
import { home, moveFrom } from "./failover.js";
import { effect } from "./html.js";
import { hasToken, token } from "./token.js";
import { isSeen, untilSeen } from "./visibility.js";

const READ_MS = 10_000; // timeout for the start of a response
const WRITE_MS = 30_000; // allows time for a leader change
const WHOLE_MS = 60_000; // timeout for the whole response, which may be slow on a phone
const AGAIN_MS = 1000;
const TRIES = 3; // attempts per request, across all nodes
const SILENT_MS = 40_000; // the server sends a heartbeat every 15 s
const INPUT_BYTES = 64 * 1024; // limit per message, because users may paste long texts

export class Problem extends Error {
  constructor(status, detail, hint = "") {
    super(detail);
    Object.assign(this, { status, hint });
  }
}

const random = () => [...crypto.getRandomValues(new Uint8Array(12))].map((byte) => byte.toString(16).padStart(2, "0")).join("");

function headersOf(method, body, more) {
  return {
    ...(hasToken() && { Authorization: `Bearer ${token()}` }),
    ...(body !== undefined && { "Content-Type": "application/json" }),
    ...(method !== "GET" && { "Idempotency-Key": random() }), // a retry on another node must not repeat the write
    ...more,
  };
}

async function ask(path, { method = "GET", body, more, signal, within } = {}) {
  const options = { method, headers: headersOf(method, body, more), body: body === undefined || body instanceof Blob ? body : JSON.stringify(body) };
  for (let tries = 1; ; tries++) {
    const from = home.value;
    const late = new AbortController();
    const timer = within && setTimeout(() => late.abort(), within);
    const patience = within && AbortSignal.any([late.signal, AbortSignal.timeout(WHOLE_MS)]);
    try {
      const answer = await fetch(from + path, { ...options, signal: signal ?? patience });
      clearTimeout(timer);
      return await read(answer);
    } catch (problem) {
      clearTimeout(timer);
      if (problem instanceof Problem || signal?.aborted) throw problem;
      if (tries >= TRIES || !(await moveFrom(from))) throw new Problem(0, "Cannot connect to the cluster.");
    }
  }
}

async function read(answer) {
  const time = answer.headers.get("X-Cube-Time");
  if (time) setServerTime(Number(time));
  if (answer.ok) return answer;
  const problem = await answer.json().catch(() => ({}));
  const details = (problem.errors ?? []).map((one) => [one.path || one.pointer, one.detail].filter(Boolean).join(": "));
  const lines = details.length ? details : [problem.detail ?? answer.statusText];
  throw new Problem(answer.status, lines.join("\n"), problem.hint);
}

async function send(method, path, body, more) {
  const answer = await ask(path, { method, body, more, within: method === "GET" ? READ_MS : WRITE_MS });
  const text = await answer.text().catch(() => Promise.reject(new Problem(0, "The response was interrupted.")));
  return text ? JSON.parse(text) : null;
}

export const api = {
  get: (path) => send("GET", path),
  post: (path, body = {}, headers = {}) => send("POST", path, body, headers),
  put: (path, body) => send("PUT", path, body),
  remove: (path) => send("DELETE", path),
};

// ---- Streams

async function* linesOf(answer) {
  const reader = answer.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (let { value, done } = await reader.read(); !done; { value, done } = await reader.read()) {
    const lines = (rest + value).split("\n");
    rest = lines.pop();
    yield* lines;
  }
}

const isFinal = (problem) => problem?.status >= 400 && problem.status < 500 && problem.status !== 429;

const OVER = "over"; // returned by `once` when the stream is complete

// Call `once` repeatedly until the stream is complete, stopped or rejected. Reconnect if it is silent for too long. Pause
// while the tab is hidden, and switch nodes when the page does.
function follow(once, onEnd) {
  const ended = new AbortController();
  (async () => {
    for (;;) {
      await untilSeen();
      if (ended.signal.aborted) return;
      const [turn, from] = [new AbortController(), home.value];
      let timer = 0;
      const onAlive = () => (clearTimeout(timer), (timer = setTimeout(() => turn.abort(), SILENT_MS)));
      onAlive();
      const unwatch = effect(() => void ((home.value !== from || !isSeen.value) && turn.abort()));
      const outcome = await once(AbortSignal.any([ended.signal, turn.signal]), onAlive).catch((error) => error);
      unwatch();
      clearTimeout(timer);
      turn.abort(); // also closes a connection whose lines could not be read
      if (ended.signal.aborted || outcome === OVER) return;
      if (home.value !== from || !isSeen.value) continue;
      onEnd(outcome);
      if (isFinal(outcome)) return;
      await new Promise((done) => setTimeout(done, AGAIN_MS));
    }
  })();
  return () => ended.abort();
}

// Parse server-sent events (id, event and data lines, then a blank line), because EventSource cannot send a token.
async function* eventsOf(answer, onAlive = () => {}) {
  let event = {};
  for await (const line of linesOf(answer)) {
    onAlive();
    const [, field, value] = /^(\w*): ?(.*)$/.exec(line) ?? [];
    if (field) event[field] = value;
    if (line) continue;
    if (event.data) yield { id: event.id, reset: event.event === "reset", ...JSON.parse(event.data) };
    event = {};
  }
}

// Return the latest `count` events that the node has stored, oldest first.
export async function pastEvents(topics, count) {
  const found = [];
  for await (const event of eventsOf(await ask(`/v1/events?follow=0&tail=${count}&topic=${topics}`, { within: READ_MS }))) found.push(event);
  return found;
}

// Call onEvent for each event after `last`. { reset: true } means that events were missed and the state must be reloaded.
export function followEvents(last, onEvent, onState) {
  return follow(async (signal, onAlive) => {
    const answer = await ask("/v1/events", { more: { "Last-Event-ID": last }, signal });
    onState("live");
    for await (const event of eventsOf(answer, onAlive)) {
      last = event.id ?? last;
      onEvent(event);
    }
  }, () => onState("stale"));
}

// Call onLine with { at, task, node, stream, text }. `path` is a job's log URL, or a task's with format=json.
export function followLogs(path, onLine) {
  let [latest, isBroken] = ["", false];
  return follow(async (signal, onAlive) => {
    const since = latest && encodeURIComponent(new Date(Date.parse(latest) + 1).toISOString());
    for await (const line of linesOf(await ask(`${path}${path.includes("?") ? "&" : "?"}follow=1&${since ? `since=${since}&tail=5000` : "tail=300"}`, { signal }))) {
      onAlive();
      isBroken = false;
      if (!line) continue;
      const found = JSON.parse(line);
      if (found.at > latest) latest = found.at;
      onLine(found);
    }
    return OVER; // the task finished or the job was removed; a broken connection throws instead
  }, (problem) => {
    if (isFinal(problem) || !isBroken) onLine({ at: "", task: "", stream: "cube", text: isFinal(problem) ? problem.message : "The log was interrupted, so lines may be missing here. Reconnecting…" });
    isBroken = true;
  });
}

// Fetch the whole stored log as readable text for download.
export async function wholeLog(path) {
  const found = [];
  for await (const line of linesOf(await ask(`${path}${path.includes("?") ? "&" : "?"}tail=all`))) {
    if (!line) continue;
    const { at, task, node, stream, text } = JSON.parse(line);
    found.push(`${at ?? "-"} ${task || node || "-"} ${stream === "cube" ? `-- cube: ${text} --` : text}\n`);
  }
  return new Blob(found, { type: "text/plain" });
}

// Run a command in a task. onText receives its output and its exit status.
export function exec(task, argv, onText, size) {
  const proof = hasToken() ? [`cube.token.${btoa(token()).replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "")}`] : [];
  const socket = new WebSocket(`${home.value.replace(/^http/, "ws")}/v1/tasks/${task.id}/exec`, ["cube.exec", ...proof]);
  const decoder = new TextDecoder();
  const say = (text) => onText(`\r\n\x1b[2m${text}\x1b[0m\r\n`);
  let said = false;
  socket.binaryType = "arraybuffer";
  socket.onopen = () => socket.send(JSON.stringify({ argv, tty: true, term: "xterm-256color", ...size }));
  socket.onmessage = ({ data }) => {
    if (typeof data !== "string") return onText(decoder.decode(new Uint8Array(data, 1), { stream: true })); // byte 0 identifies the stream
    const told = JSON.parse(data);
    said ||= Boolean(told.ended || told.problem);
    if (told.ended) say(`exited with code ${told.exit_code ?? "?"}${told.reason ? `: ${told.reason}` : ""}`);
    if (told.problem) say(told.problem.detail);
  };
  socket.onclose = () => said || say("The connection to the task was closed.");
  const tell = (message) => socket.readyState === WebSocket.OPEN && socket.send(message);
  return {
    write(text) {
      const bytes = new TextEncoder().encode(text);
      for (let at = 0; at < bytes.length; at += INPUT_BYTES) tell(bytes.subarray(at, at + INPUT_BYTES));
    },
    resize: (rows, columns) => tell(JSON.stringify({ resize: [rows, columns] })),
    close: () => ((said = true), socket.close()),
  };
}
