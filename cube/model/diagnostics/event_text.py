"""Put events into words, for `cube events` and the dashboard.

The functions take an event as the API sends it, so that they also work for other releases' events.
"""

from collections import defaultdict
from collections.abc import Mapping

from cube.model.storage.requests import OperationKind

_CLUSTER = {
    "created": "the cluster was created",
    "leader": "{message}",
    "level": "the features of a new release were enabled",
    "settings": "the cluster's settings were changed",
    "rebalance": "tasks are being rebalanced",
    "time_corrected": "the cluster's time was corrected",
    "trust_created": "the cluster's keys were created",
    "app": "application {name} was changed",
    "join_token_created": "join token {name} was created",
    "join_token_rotated": "the join token was replaced",
    "join_token_used": "join token {name} was used",
    "join_token_removed": "join token {name} was removed",
    "token_created": "token {name} was created",
    "token_removed": "token {name} was removed",
    "gossip_key_installed": "gossip key {name} was installed",
    "gossip_key_used": "gossip key {name} is now in use",
    "gossip_key_removed": "gossip key {name} was removed",
    "ca_rotation_begun": "the cluster's keys are being replaced",
    "ca_rotation_reseal": "the secrets are being encrypted with the new key",
    "ca_rotation_certify": "the nodes are getting new certificates",
    "ca_rotation_due": "a theft was reported, so the keys will be replaced again",
    "ca_rotated": "all nodes have new certificates",
    "image_pushed": "image {name} was pushed",
    "image_removed": "image {name} was removed",
    "notify_added": "notification target {name} was added",
    "notify_removed": "notification target {name} was removed",
    "temporary_copy_started": "a temporary copy of {name} is being made",
    "restore_test_started": "the backup of {name} is being tested",
    "restore_test_passed": "the backup of {name} passed its test",
    "restore_test_failed": "the backup of {name} failed its test",
    "restore_test_skipped": "the backup of {name} could not be tested",
    "repository_check_done": "the backups passed their weekly check",
    "repository_check_failed": "the backups failed their weekly check",
    "dns_changed": "the DNS records of {name} were changed",
    "dns_taken_over": "Cube took over the DNS records of {name}",
    "address_taken": "{message}",
    "address_released": "{message}",
}
_OPERATIONS = {
    OperationKind.MOVE: "moved",
    OperationKind.BACKUP: "backed up",
    OperationKind.RESTORE: "restored",
    OperationKind.FAILOVER: "switched to its standby",
    OperationKind.IMPORT: "imported",
    OperationKind.UNDO: "reverted to its earlier data",
    OperationKind.CHECK: "compared with a new image",
    OperationKind.UPGRADE: "upgraded to a new version of PostgreSQL",
}
_STEPS = {
    "copying": "is being {}",
    "holding": "is being {} while its tasks are stopped",
    "ready": "is waiting for the project's other volumes to be {}",
    "done": "was {}",
    "failed": "could not be {}",
}
_VOLUME = {
    f"{kind}_{step}": phrase.format(participle)
    for kind, participle in _OPERATIONS.items()
    for step, phrase in _STEPS.items()
} | {
    "check_done": "can be read by its new image",
    "check_failed": "did not get its new image",
    "failover_copying": "is failing over",
    "failover_done": "failed over",
    "failover_acknowledged": "had its failover acknowledged",
    "files_counted": "was compared with an abandoned copy",
    "files_salvaged": "got its abandoned files back",
    "missing": "has lost its data",
    "found": "is usable again",
    "left_empty": "was emptied",
    "dropped": "is no longer mounted",
    "set_aside": "was set aside",
    "adopted": "was taken over",
    "standby_assigned": "is getting a standby",
    "standby_ready": "has an up-to-date standby",
    "standby_failed": "could not be copied to its standby",
    "standby_ended": "no longer has a standby",
    "standby_synced": "has a standby that is in sync",
    "standby_unsynced": "is unprotected, because its standby is out of sync",
}
_NODE = {
    "registered": "{node} joined the cluster",
    "facts": "{node} updated its details",
    "state_copy": "{node} checked its copy of the state",
    "status": "{node} is {status}",
    "status=left": "{node} left the cluster",
    "eligibility": "{node} {message}",
    "drain": "{node} is no longer drained",
    "drain=True": "{node} is being drained",
    "dns": "{node} is {message}",
    "labels": "{node} has new labels",
    "shutdown": "{node} is shutting down",
    "restarting": "the agent on {node} is restarting",
    "restarted": "the agent on {node} is back",
    "removed": "{node} was removed",
}
_JOB = {
    "submitted": "{job} v{version} was submitted",
    "scaled": "{job} was scaled (v{version})",
    "restarted": "{job} was restarted (v{version})",
    "rolled_back": "{job} was rolled back (v{version})",
    "stopped": "{job} was stopped",
    "started": "{job} was started",
    "deleted": "{job} was removed",
    "removed": "the last records of {job} were deleted",
    "secret_changed": "{job} has a new secret",
    "config_changed": "{job} has a new config",
    "platforms_found": "the platforms of {job}'s images were looked up",
    "autoscaled": "{job} was autoscaled",
    "scale_limited": "{job} needs more tasks than its limit allows",
    "volume_kept": "{job} keeps data in an anonymous volume",
    "volume_recovered": "{job} recovered a lost volume",
    "volume_emptied": "{job} is restarting with an empty volume",
    "volume_moved": "{job} had its volume moved to another node",
    "volume_restored": "{job} had its volume's data replaced",
    "volume_failed_over": "{job} failed over to the standby copy of its volume",
    "run_skipped": "a run of {job} was skipped",
    "run_started": "run {run} of {job} started",
    "run_stopping": "run {run} of {job} is stopping",
    "run_stopped": "run {run} of {job} was stopped",
    "run_completed": "run {run} of {job} completed",
    "run_failed": "run {run} of {job} failed",
    "run_removed": "run {run} of {job} was removed",
}
_DEPLOYMENT = {
    "running": "{job} v{version} is rolling out",
    "paused": "{job} v{version} is paused",
    "successful": "{job} v{version} is running",
    "failed": "{job} v{version} failed",
    "rolled_back": "{job} v{version} was rolled back",
}
_TASK = {
    "placed": "{task} was placed on {node}",
    "state": "{task} is {state}",
    "state=pending": "{task} is waiting to start again",
    "state=completed": "{task} completed",
    "state=failed": "{task} failed",
    "state=rejected": "{task} was rejected",
    "state=lost": "{task} was lost",
    "health": "{task} is not ready for requests",
    "health=healthy": "{task} is healthy",
    "health=unhealthy": "{task} is unhealthy",
    "desired": "{task} was asked to stop",
    "desired=run": "{task} was asked to restart",
    "desired=remove": "{task} is being removed",
    "memory": "{task} ran out of memory",
    "image": "the image for the replacement of {task} is being prepared",
    "version": "{task} was updated without a restart",
    "released": "{task} released its resources",
    "removed": "the record of {task} was deleted",
}
_STORED = {"set": "{topic} {name} was set", "removed": "{topic} {name} was removed"}

# The sentences by topic and kind. KIND=VALUE takes precedence if the kind's field has that value.
SENTENCES = {
    "cluster": _CLUSTER
    | {f"volume_{kind}": f"volume {{name}} {phrase}" for kind, phrase in _VOLUME.items()},
    "node": _NODE,
    "job": _JOB,
    "deployment": _DEPLOYMENT,
    "task": _TASK,
    "exec": {"ran": "a command was run in {task}", "counted": "more commands were run"},
    "audit": {
        "done": "{target}{message}",
        "refused": "refused: {target}{message}",
        "unknown": "outcome unknown: {target}{message}",
    },
    "secret": _STORED,
    "config": _STORED,
}
# The message or reason of these events only repeats their sentence or an earlier event.
_WITHOUT_DETAIL = {
    "node": {"drain", "facts", "labels", "shutdown", "restarting", "restarted", "removed"},
    "task": {"desired", "image", "version", "released", "removed"},
}


def describe_event(event: Mapping[str, object]) -> tuple[str, str]:
    """Return a sentence that says what happened, and any further detail."""
    fields = defaultdict(str, {"node": "a removed node"})
    fields.update({key: str(value) for key, value in event.items()})
    fields["target"] = fields["name"] and f"{fields['name']}: "
    kind = fields["kind"] or fields["status"]
    value = fields["draining" if kind == "drain" else kind]
    sentences = SENTENCES.get(fields["topic"], {})
    detail = fields["message"] or fields["reason"].replace("_", " ")
    template = sentences.get(f"{kind}={value}") or sentences.get(kind)
    if template is None:  # a newer agent has worded the event itself
        return fields["text"] or kind.replace("_", " "), detail
    is_complete = "{message}" in template or kind in _WITHOUT_DETAIL.get(fields["topic"], ())
    return template.format_map(fields), "" if is_complete else detail
