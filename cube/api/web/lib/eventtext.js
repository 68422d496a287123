// Adds a severity and a link to the agent's sentence about an event. Pure functions.
// Name the user behind an event. Actions of nodes and of the leader have no user.
export const by = ({ actor = "", by: name }) => (actor.startsWith("token:") ? ` by ${name || actor.replace(":", " ")}` : "");

const JOB_STEPS = new Set(["removed", "run_removed"]); // consequences of other events, which add no information
const NODE_STEPS = new Set(["facts"]);
// Internal bookkeeping events, which repeat what other events have already reported.
export const isSilent = (event) => (event.topic === "task" ? ["released", "removed", "version", "image"].includes(event.kind) : event.topic === "node" && event.kind === "facts");
const VOLUME_STEPS = new Set(["volume_move_holding", "volume_failover_holding", "volume_backup_copying", "volume_backup_ready", "volume_backup_done"]); // routine, and frequent with many volumes

function taskLook(event) {
  if (event.kind === "memory") return "warn";
  if (event.kind === "health") return event.health === "unhealthy" ? "warn" : "ok";
  if (event.desired !== "run") return "leave";
  return { pending: "bad", failed: "bad", rejected: "bad", lost: "warn", running: "ok", completed: "leave", stopping: "leave" }[event.state] ?? "wait";
}

function clusterLook({ kind }) {
  if (kind === "volume_standby_unsynced" || kind === "volume_failover_done") return "warn";
  return /_(failed|missing)$/.test(kind) ? "bad" : /_(copying|holding)$/.test(kind) ? "wait" : "ok";
}

// The details of cluster and exec events are mostly about the actor, whom the text already names.
const TOPICS = {
  task: (event) => ({ look: taskLook(event), to: `tasks/${event.task}` }),
  node: (event) => ({ look: (event.kind === "status" && { down: "bad", suspect: "warn" }[event.status]) || "ok", to: event.kind === "removed" ? "nodes" : `nodes/${event.node}` }),
  cluster: (event) => ({ look: clusterLook(event), detail: ["volume_failover_done", "dns_changed"].includes(event.kind) ? event.detail : "", to: event.kind.startsWith("volume_") ? "volumes" : "cluster" }),
  job: (event) => ({ look: { run_failed: "bad", scale_limited: "warn" }[event.kind] ?? "ok", to: event.kind === "deleted" ? "jobs" : `jobs/${event.job}` }),
  deployment: (event) => ({ look: { failed: "bad", rolled_back: "bad", running: "wait" }[event.status] ?? "ok", to: `jobs/${event.job}` }),
  exec: (event) => ({ detail: event.program, to: `tasks/${event.task}` }),
  secret: () => ({ to: "secrets" }),
  config: () => ({ to: "secrets" }),
  audit: (event) => ({ look: event.kind === "refused" ? "warn" : "ok", text: event.text }),
};

export const sentence = (event) => ({ look: "ok", text: `${event.text}${by(event) && `,${by(event)}`}`, detail: event.detail, ...TOPICS[event.topic]?.(event) });

// Intermediate steps are hidden on a job's page. The events page shows all of them.
const STEPS = new Set(["scheduled", "preparing", "starting", "stopping"]);
const isTaskStep = (event) => STEPS.has(event.state) || event.kind === "removed" || event.kind === "desired" || event.kind === "version" || event.kind === "image" || event.kind === "released" || (event.state === "running" && event.kind === "state");
export const isStep = (event) =>
  event.topic === "task" ? isTaskStep(event) : event.topic === "deployment" ? event.status === "running" : event.topic === "job" ? JOB_STEPS.has(event.kind) : event.topic === "node" ? NODE_STEPS.has(event.kind) : event.topic === "audit" || VOLUME_STEPS.has(event.kind);

// The overview shows only user actions and failures. Steps of individual tasks are on the events page.
const isTaskFailure = (event) => event.kind === "state" && event.desired === "run" && (event.state === "pending" || event.state === "failed") && Boolean(event.message);
const isOfTestCopy = (event) => /^cube-verify-[0-9a-f]{8}$/.test(event.job); // the test has events of its own
export const isNews = (event) => !isOfTestCopy(event) && (event.topic === "task" ? isTaskFailure(event) : !isStep(event));
