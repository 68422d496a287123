// Turns an event into a sentence, a severity and a link. Pure functions.
// Name the user behind an event. Actions of nodes and of the leader have no user.
export const by = ({ actor = "", by: name }) => (actor.startsWith("token:") ? ` by ${name || actor.replace(":", " ")}` : "");

const JOB = {
  submitted: "was submitted", scaled: "was scaled", restarted: "was restarted", rolled_back: "was rolled back", stopped: "was stopped", started: "was started", deleted: "was removed",
  secret_changed: "has a new secret", config_changed: "has a new config", run_started: "run started", run_completed: "run completed", run_failed: "run failed", run_skipped: "run was skipped",
  run_stopping: "run is stopping", run_stopped: "run was stopped", volume_kept: "keeps data in an anonymous volume",
  volume_recovered: "recovered a lost volume", volume_emptied: "is restarting with an empty volume",
  platforms_found: "has images whose platforms are now known",
  volume_moved: "had its volume moved to another node", volume_restored: "had its volume's data replaced", volume_failed_over: "failed over to the standby copy of its volume",
  autoscaled: "was autoscaled", scale_limited: "needs more tasks than its limit allows", run_removed: "run was removed",
};
const JOB_STEPS = new Set(["removed", "run_removed"]); // consequences of other events, which add no information
const DEPLOYMENT = { running: "is rolling out", paused: "is paused", successful: "is running", failed: "failed", rolled_back: "was rolled back" };
const TASK = { pending: "is waiting to start again", scheduled: "was placed", completed: "completed", failed: "failed", rejected: "was rejected", lost: "was lost with its node" };
const NODE = { registered: "joined", facts: "has changed", labels: "has new labels", removed: "was removed", state_copy: "received the leader's state" };
const NODE_STEPS = new Set(["facts"]);
// Internal bookkeeping events, which repeat what other events have already reported.
export const isSilent = (event) => (event.topic === "task" ? ["released", "removed", "version", "image"].includes(event.kind) : event.topic === "node" && event.kind === "facts");
const CLUSTER = {
  created: "The cluster was created", trust_created: "The cluster's keys were created", settings: "The cluster's settings were changed", rebalance: "Tasks are being rebalanced", level: "All nodes were upgraded",
  join_token_created: "A join token was created", join_token_rotated: "The join token was renewed", join_token_used: "A join token was used", join_token_removed: "A join token was removed",
  token_created: "An API token was created", token_removed: "An API token was removed", ca_rotation_due: "A theft was reported, so the certificates will be replaced again", ca_rotation_begun: "New certificates are being issued", ca_rotated: "All nodes have new certificates",
  image_pushed: "An image was pushed", image_removed: "An image was removed", time_corrected: "The cluster's time was corrected",
  notify_added: "A notification target was added", notify_removed: "A notification target was removed",
  repository_check_done: "The backups passed their weekly check", repository_check_failed: "The backups failed their weekly check",
};
const NAMED = new Set(["image_pushed", "image_removed", "notify_added", "notify_removed"]);

function ofTask(event) {
  const to = `tasks/${event.task}`;
  if (event.kind === "health") return event.health === "unhealthy" ? { look: "warn", text: `${event.task} is unhealthy`, detail: event.message, to } : { look: "ok", text: `${event.task} is ${event.health}`, to };
  const look = { pending: "bad", failed: "bad", rejected: "bad", lost: "warn", running: "ok", completed: "leave", stopping: "leave" }[event.state] ?? "wait";
  return { look: event.desired === "run" ? look : "leave", text: `${event.task} ${TASK[event.state] ?? `is ${event.state}`}`, detail: event.message, to };
}

function ofNode(event) {
  const to = event.kind === "removed" ? "nodes" : `nodes/${event.node}`;
  if (event.kind === "status") return { look: { down: "bad", suspect: "warn" }[event.status] ?? "ok", text: `${event.node} is ${event.status}`, detail: event.message, to };
  if (event.kind === "drain") return { look: "ok", text: `${event.node} ${event.draining ? "is being drained" : "is no longer drained"}${by(event)}`, to };
  if (event.kind === "eligibility") return { look: "ok", text: `${event.node} ${event.eligible ? "accepts tasks again" : "is cordoned"}${by(event)}`, to };
  return { look: "ok", text: `${event.node} ${NODE[event.kind] ?? event.kind}`, detail: event.message, to };
}

const VOLUME = {
  volume_move_copying: "is being moved", volume_move_holding: "is stopped for the last pass of its move", volume_move_done: "was moved", volume_move_failed: "could not be moved",
  volume_backup_copying: "is being backed up", volume_backup_done: "was backed up", volume_backup_failed: "could not be backed up",
  volume_restore_copying: "is being restored", volume_restore_done: "was restored", volume_restore_failed: "could not be restored",
  volume_failover_copying: "is failing over", volume_failover_holding: "is switching to its standby", volume_failover_done: "failed over", volume_failover_failed: "did not fail over",
  volume_failover_acknowledged: "had its failover acknowledged",
  volume_files_counted: "was compared with an abandoned copy",
  volume_files_salvaged: "got its abandoned files back",
  volume_import_copying: "is being imported", volume_import_done: "was imported", volume_import_failed: "could not be imported",
  volume_check_copying: "is being compared with a new image", volume_check_done: "can be read by its new image", volume_check_failed: "did not get its new image",
  volume_upgrade_holding: "is being upgraded to a new version of PostgreSQL", volume_upgrade_done: "was upgraded", volume_upgrade_failed: "could not be upgraded",
  volume_undo_copying: "is being reverted to its earlier data", volume_undo_done: "was reverted to its earlier data", volume_undo_failed: "could not be reverted to its earlier data",
  volume_missing: "has lost its data", volume_found: "is usable again", volume_left_empty: "was emptied", volume_dropped: "is no longer mounted", volume_set_aside: "was set aside", volume_adopted: "was taken over",
  volume_standby_assigned: "is getting a standby", volume_standby_ready: "has an up-to-date standby", volume_standby_failed: "could not be copied to its standby", volume_standby_ended: "no longer has a standby",
  volume_standby_synced: "has a standby that is in sync", volume_standby_unsynced: "is unprotected, because its standby is out of sync",
};
const VOLUME_STEPS = new Set(["volume_move_holding", "volume_failover_holding", "volume_backup_copying", "volume_backup_done"]); // routine, and frequent with many volumes

function ofVolume(event) {
  const words = { text: `The volume ${event.name} ${VOLUME[event.kind]}${by(event)}`, to: "volumes" };
  if (event.kind === "volume_standby_unsynced") return { look: "warn", ...words };
  if (event.kind === "volume_failover_done") return { look: "warn", detail: event.message, ...words };
  return { look: /_(failed|missing)$/.test(event.kind) ? "bad" : /_(copying|holding)$/.test(event.kind) ? "wait" : "ok", ...words };
}

function ofCluster(event) {
  if (event.kind in VOLUME) return ofVolume(event);
  if (event.kind === "leader") return { look: "ok", text: event.name ? `${event.name} became the leader` : event.message, to: "cluster" };
  const what = CLUSTER[event.kind] ?? `The cluster: ${event.kind.replaceAll("_", " ")}`;
  return { look: event.kind.endsWith("_failed") ? "bad" : "ok", text: `${what}${NAMED.has(event.kind) ? `: ${event.name}` : ""}${by(event)}`, to: "cluster" };
}

const stored = (kind) => (event) => ({ look: "ok", text: `The ${kind} ${event.name} was ${event.kind}${by(event)}`, to: "secrets" });

const TOPICS = {
  task: ofTask,
  node: ofNode,
  cluster: ofCluster,
  job: (event) => ({ look: event.kind === "run_failed" ? "bad" : event.kind === "scale_limited" ? "warn" : "ok", ...(event.message && { detail: event.message }), text: `${event.job}${event.version && !event.run ? ` v${event.version}` : ""} ${JOB[event.kind] ?? event.kind}${by(event)}`, to: event.kind === "deleted" ? "jobs" : `jobs/${event.job}` }),
  deployment: (event) => ({ look: { failed: "bad", rolled_back: "bad", running: "wait" }[event.status] ?? "ok", text: `${event.job} v${event.version} ${DEPLOYMENT[event.status]}`, detail: event.message, to: `jobs/${event.job}` }),
  exec: (event) => ({ look: "ok", text: `${event.program || "A command"} was run in ${event.task}${by(event)}`, to: `tasks/${event.task}` }),
  secret: stored("secret"),
  config: stored("config"),
  audit: (event) => ({ look: event.kind === "refused" ? "warn" : "ok", text: event.message }),
};

export const sentence = (event) => TOPICS[event.topic]?.(event) ?? { look: "ok", text: `${event.topic} ${event.kind ?? ""}` };

// Intermediate steps are hidden on a job's page. The events page shows all of them.
const STEPS = new Set(["scheduled", "preparing", "starting", "stopping"]);
const isTaskStep = (event) => STEPS.has(event.state) || event.kind === "removed" || event.kind === "desired" || event.kind === "version" || event.kind === "image" || event.kind === "released" || (event.state === "running" && event.kind === "state");
export const isStep = (event) =>
  event.topic === "task" ? isTaskStep(event) : event.topic === "deployment" ? event.status === "running" : event.topic === "job" ? JOB_STEPS.has(event.kind) : event.topic === "node" ? NODE_STEPS.has(event.kind) : event.topic === "audit" || VOLUME_STEPS.has(event.kind);

// The overview shows only user actions and failures. Steps of individual tasks are on the events page.
export const isNews = (event) => (event.topic === "task" ? event.kind === "state" && event.desired === "run" && (event.state === "pending" || event.state === "failed") && Boolean(event.message) : !isStep(event));
