"""The warning printed before a command's output when the cluster has no quorum."""

from cube.cli.exits import clean
from cube.cli.output import note
from cube.client.client import Client
from cube.client.errors import ApiProblem, ClientError

NAMED_MAX = 5  # maximum number of voters listed in the warning; clusters rarely have more


def warn(client: Client) -> None:
    """Print the no-quorum warning to stderr, unless a leader has been elected in the meantime."""
    try:
        status = client.status()
    except ApiProblem as problem:
        if problem.code != "not_joined":  # the `not_joined` error already explains the situation
            note("no quorum: the cluster is read-only, and this output may be out of date")
        return
    except ClientError:
        return  # the command itself will report the error
    if status.quorum:
        return
    unresponsive = [clean(voter.name) for voter in status.voters if not voter.responding]
    if 2 * len(unresponsive) >= len(status.voters):
        names = ", ".join(unresponsive[:NAMED_MAX]) + (
            ", …" if len(unresponsive) > NAMED_MAX else ""
        )
        note(
            f"no quorum: {len(unresponsive)} of {len(status.voters)} voters are not responding: {names}"
        )
        hint = "start their agents again; if they are lost permanently: cube cluster recover"
    else:
        note("no quorum: no leader has been elected")
        hint = (
            "wait for an election; if it fails, check that voters can reach each other's Raft port"
        )
    note("  the cluster is read-only; node and task states may be out of date")
    note(f"  try: {hint}")
