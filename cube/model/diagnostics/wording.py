"""Reword messages from the replicated state for display.

`apply` writes rejection messages and the messages of tasks, runs and deployments. These are part of
the state, so agents of different releases must write identical bytes. The stored text therefore
never changes.
"""

from __future__ import annotations

import functools
import re

from cube.model.phrases import ROLLED_BACK_TO

_CACHE_SIZE = 4096  # cache size; a cluster tends to produce the same few messages repeatedly

# Each pattern matches a whole message, and user-supplied text is never rewritten.
_REWORDED = (
    (r"(.*; )?version (\d+) is back", rf"\1{ROLLED_BACK_TO}\2"),
    (r"paused by hand", "paused manually"),
    (r"failed by hand", "failed manually"),
    (r"superseded by version (\d+)", r"replaced by v\1"),
    (r"rollback of version (\d+)", r"rollback of v\1"),
    (
        r"looks down, and so do too many others at once: its tasks are not replaced",
        "not responding; too many nodes appear to be down at once, so its tasks are not replaced",
    ),
    (r"it was down, and its tasks run", "it was down, but its tasks are still running"),
    (
        r"its node is back; another task had replaced it meanwhile",
        "its node is back, but another task has replaced it",
    ),
    (r"(\S+) has ended: it is not restarted", r"\1 has finished and cannot be restarted"),
    (r"(\S+) is being stopped: it is not restarted", r"\1 is stopping and cannot be restarted"),
    (
        r"the deployment of (\S+) version (\d+) is (\S+), it is over",
        r"\1.v\2 has already ended (\3)",
    ),
    (
        r"the deployment of (\S+) version (\d+) has no canaries to promote",
        r"\1.v\2 has no canaries",
    ),
    (
        r"job (\S+) has one version only, nothing to go back to",
        r"job \1 has only one version; there is nothing to roll back to",
    ),
    (
        r"job (\S+) has no version (\d+) any more; it has (.*)",
        r"job \1 no longer has v\2; it has \3",
    ),
    (r"version (\d+) of (\S+) uses (.*), which is gone", r"\2 v\1 uses \3, which has been removed"),
    (r"job (\S+) exists already, at version (\d+)", r"job \1 already exists, at version \2"),
    (
        r"job (\S+) is of type (\w+); delete it before it becomes a (\w+)",
        r"job \1 cannot change its type from \2 to \3; remove the job first: cube rm \1",
    ),
    (r"(\S+) runs by schedule; trigger a run instead", r"\1 is a cron job; start a run instead"),
    (
        r"(\S+: )?run (\d+) has not ended, and overlap is forbid",
        r"\1run \2 is still active, and overlap is set to forbid",
    ),
    (r"nobody led when (it was|they were) due", r"there was no leader when \1 due"),
    (r"a younger run replaced it", "replaced by a newer run"),
    (r"began (\S+) after it was due", r"started \1 late"),
    (
        r"this node was removed from the cluster; give it an empty data directory to join anew",
        "this node was removed from the cluster; to join again, it needs an empty data directory",
    ),
    (r"this cluster has its CA already", "this cluster already has a CA"),
    (r"this cluster has another gossip key already", "this cluster already has another gossip key"),
    (
        r"this idempotency key was used with another request",
        "idempotency key already used for another request",
    ),
    (r"the cluster's CA is being replaced already", "the cluster's CA is already being replaced"),
    (r"all nodes have the new cluster key already", "all nodes already have the new cluster key"),
    # Jobs
    (
        r"the specs of all jobs and their versions have ([^,]+), and would have ([^;]+); "
        r"([^:]+) is the limit: .*",
        r"the total size of all job specs would grow from \1 to \2, but the limit is \3; remove "
        r"unused jobs, or make their specs smaller",
    ),
    (
        r"the specs of all jobs take ([^,]+), their limit",
        r"the total size of all job specs has reached the limit of \1",
    ),
    (
        r"(\S+) runs one task on each node; it has no count to set",
        r"\1 runs one task on each node and cannot be scaled",
    ),
    (r"(\S+) is at_most_one", r"\1 cannot have more than one task, because at_most_one is set"),
    (
        r"the groups of (\S+) would wait for more than (\d+) others through depends_on",
        r"the groups of \1 would depend on more than \2 other groups (depends_on)",
    ),
    (r"depends_on would be a cycle: (.*)", r"depends_on would create a cycle: \1"),
    (
        r"(\S+: )?(\d+) runs have not ended, the most there may be",
        r"\1\2 runs are still active, which is the limit",
    ),
    (
        r"(\S+) is running (\d+) one-off commands, its limit; (`[^`]+`) lists them",
        r"\1 has reached the limit of \2 running one-off commands; see \3",
    ),
    (
        r"job (\S+) has changed since its belongings were listed",
        r"job \1 has changed since its resources were listed",
    ),
    (r"(groups\.\S+ \S+) leads to job (.*) already", r"\1 is already used by job \2"),
    (
        r"(\S+) has the keys of all sites, and no operator has pushed its image (\S+); (.*)",
        r"\1 holds the keys of all sites, so its image \2 must come from an operator; \3",
    ),
    (r"ended when its node was back", "stopped after its node came back"),
    (
        r"(\d+ more commands?) ran beside it, which were only counted",
        r"\1 ran in the task (not logged individually)",
    ),
    (
        r"(.*); (\d+) more (commands?) before were only counted",
        r"\1; \2 earlier \3 not logged individually",
    ),
    (r"(.*; )?(\d+ more writes?) only counted(, by .*)?", r"\1\2 not logged individually\3"),
    (r"(\d+ of \d+ canaries) of (\S+) are healthy", r"only \1 in group \2 are healthy"),
    (
        r"(\S+) is a one-off command, which runs once",
        r"\1 is a one-off command and cannot be restarted",
    ),
    # Nodes and the cluster
    (r"(the cluster|\S+) has (\d+ [a-z ]+), its limit", r"\1 has reached the limit of \2"),
    (r"this is cluster (\S+) already", r"cluster \1 is already initialized"),
    (
        r"the network's range is (\S+), and never changes",
        r"the network range is \1 and cannot be changed",
    ),
    (r"made in term (\d+), not (\d+)", r"proposed in term \1, but the current term is \2"),
    (r"the level is held", "the feature level is pinned"),
    (r"level (\d+) is not known to (.*)", r"level \1 is not supported by \2"),
    (
        r"its version of Cube (.*); this one knows (\d+)",
        r"this node's version of Cube \1; the node supports up to level \2",
    ),
    (
        r"another node joined at (\S+) before this one; give this node an empty .*",
        r"another node has already joined at \1; to join again, this node needs an empty data "
        r"directory",
    ),
    (
        r"node (\S+) is registered with another key; put its node\.key back, (.*)",
        r"node \1 is registered with a different key; restore its node.key, \2",
    ),
    (r"(-?\d+) ms is no time for a restart", r"invalid restart timeout: \1 ms"),
    (r"its tasks move to other nodes", "moving its tasks to other nodes"),
    (r"takes new tasks again", "is accepting new tasks again"),
    (r"(node \S+ )?takes no new tasks", r"\1is not accepting new tasks"),
    (r"let in node (\S+(?:, by .*)?)", r"admitted node \1"),
    (
        r"notification target (\S+) exists already; (.*)",
        r"notification target \1 already exists; \2",
    ),
    (r"the name of an? (application|target|secret|config) has (.*)", r"invalid \1 name; use \2"),
    # Tokens, keys and applications
    (
        r"of \[cluster\] secret_file, or made by an older version",
        "from [cluster] secret_file, or created by an older version",
    ),
    (r"there is a ((?:join )?token \S+) already", r"\1 already exists"),
    (
        r"this join token was used by (another node|\d+ nodes) already",
        r"this join token has already been used by \1",
    ),
    (
        r"(a (?:join )?token's lifetime) is above zero and at most ten years",
        r"\1 must be positive and at most ten years",
    ),
    (
        r"a join token is for 1 to (\d+) nodes, or for any number",
        r"a join token must allow 1 to \1 uses, or unlimited uses",
    ),
    (r"node (\S+) is not as far", r"node \1 has not reached this phase yet"),
    (r"this rotation is over, or was begun anew", "this rotation has finished or was restarted"),
    (r"a CA that the cluster has or had", "the cluster has already used this CA"),
    (r"it has another key", "the token already has a different key"),
    (
        r"sealed with a cluster key that has just been replaced, so (.*)",
        r"the cluster key has just been replaced, so \1",
    ),
    (
        r"this token of application (\S+) may not make this change",
        r"this token is limited to application \1 and cannot make this change",
    ),
    (r"(\S+) is not among the names owned in (\S+)", r"\1 is not owned by application \2"),
    (r"(\S+) is not among the names granted in (\S+)", r"\1 is not granted to application \2"),
    (r"(.*): allow takes one of (.*)", r"\1: allow must be one of \2"),
    (
        r"(the cluster's CA is being replaced); nodes can join once all others know the new one",
        r"\1; new nodes can join once all existing nodes trust the new CA",
    ),
    (r"(this gossip key is in use); use another one first", r"\1; switch to a different key first"),
    # Secrets, configs, certificates and images
    (r"(there is no [^;]+); (`[^`]+`) makes it", r"\1; create it with \2"),
    (
        r"(\w+ \S+) is used by (\d+) jobs, its limit",
        r"\1 is already used by \2 jobs, which is the limit",
    ),
    (
        r"(\w+ \S+ is used by [^;]+); run them without it first, or remove them",
        r"\1; update or remove those jobs first",
    ),
    (
        r"(\w+ \S+) was set by a user, and stays",
        r"\1 was set by a user and will not be overwritten",
    ),
    (
        r"secrets and configs would have (\d+) bytes; (\d+) are the limit",
        r"secrets and configs would total \1 bytes; the limit is \2",
    ),
    (r"(\d+) certificates are the limit", r"the cluster has reached the limit of \1 certificates"),
    (r"(\S+ is used by [^;]+); images stay as long as (.*)", r"\1; images are kept as long as \2"),
    (r"(\S+) is part of (\S+); remove that", r"\1 is part of \2; remove that image instead"),
    (r"at least one image stays", "at least one image must be kept"),
    (r"invalid name of a repository", "invalid repository name"),
    (r"not among the newest (\d+)", r"only the newest \1 images are kept"),
    (
        r"the images of the cluster would have more than (\d+) blobs",
        r"the cluster's images would exceed the limit of \1 blobs",
    ),
    # Volumes
    (
        r"(volumes\..*); raise it, or give the volume a shorter standby",
        r"\1; raise it, or shorten the standby interval",
    ),
    (
        r"(\S+) cannot change between count and everywhere with the data of volume (\S+): .*",
        r"\1 cannot switch between count and everywhere while volume \2 has data; use a "
        r"different volume name, or remove the job first",
    ),
    (r"a volume's name has (2 to .*)", r"a volume name must consist of \1"),
    (
        r"a backup is requested on the node that has the volume",
        "a backup must be requested on the node that has the volume",
    ),
    (r"only a failover is automatic", "only a failover can be automatic"),
    (
        r"a lease of the old node may not have ended",
        "a lease on the old node may not have expired yet",
    ),
    (
        r"its application's failovers may set aside (\d+) volumes; remove some",
        r"its application has reached the limit of \1 volumes set aside by failovers; remove "
        r"some of them",
    ),
    (
        r"(\S+) may still run on (\S+), where it stops by itself within (.*)",
        r"\1 may still be running on \2; it will stop automatically within \3",
    ),
    (
        r"(\d+) ((?:volume operations|backups|failovers)(?: of its job or application)? "
        r"are running(?: on its node)?)",
        r"too many \2 (the limit is \1)",
    ),
    (
        r"(\d+) ((?:restored )?volumes) belong to no job",
        r"too many \2 are not used by any job (the limit is \1)",
    ),
    (r"(node \S+) has another volume (\S+)", r"\1 already has a different volume named \2"),
    (r"a volume is named twice", "a volume is listed more than once"),
    (
        r"a group that runs on every node mounts (volume \S+)",
        r"\1 is mounted by a group that runs on every node",
    ),
    (
        r"(volume_standby: .*) needs a standby at least every (\S+), its max_loss; .*",
        r"\1 has max_loss set, so it needs a standby interval of \2 or less; set standby on that "
        r"volume first, or remove its max_loss",
    ),
    (
        r"(writes after [^;]+ were abandoned); the last contact was by ([^,]+), but no lease is "
        r"known to have stopped the old tasks, so they may have written for longer; (\S+) may .*",
        r"\1, but \3 may still have them; contact was lost by \2, and the old tasks may have kept "
        r"writing after that",
    ),
    # Malformed commands
    (
        r"(a hash|the key of a token|the id of a (?:token|gossip key)) has (\d+ [a-z ]+)",
        r"\1 must have \2",
    ),
    (
        r"(a description|a reason|an image|a secret|a config) has at most (\d+ [a-z ]+)",
        r"\1 can have at most \2",
    ),
    (r"no (certificate|sealed (?:key|value|join token))", r"missing or invalid \1"),
    (r"no fingerprint of a secret", "missing or invalid secret fingerprint"),
    (r"no id of a new cluster key", "missing or invalid id for the new cluster key"),
    (r"no note of a command", "invalid exec record"),
    (r"a (secret|value) that is (not sealed|sealed with another key)", r"the \1 is \2"),
    (r"a size that is not the value's", "the size does not match the value"),
    (
        r"an image has each blob once, its manifest among them",
        "an image must list each blob once, including its manifest",
    ),
    (
        r"a round has a copy and its age, or a failure",
        "a round must report either a copy and its age, or a failure",
    ),
    (
        r"slots and (nodes|ports|replaced tasks) differ in number",
        r"the numbers of slots and \1 differ",
    ),
)
_PATTERNS = tuple((re.compile(pattern, re.DOTALL), better) for pattern, better in _REWORDED)


@functools.lru_cache(_CACHE_SIZE)
def reworded(text: str) -> str:
    """Return the display form of a stored message. Unknown messages are returned unchanged."""
    for pattern, replacement in _PATTERNS:
        found = pattern.fullmatch(text)
        if found is not None:
            return found.expand(replacement)
    return text
