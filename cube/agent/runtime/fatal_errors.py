"""Errors and exit codes for failures that only an operator can fix."""

import logging
import os

from cube.agent.runtime.logs import print_fatal_error
from cube.model.errors import TooOld, Unavailable
from cube.raft.log import exit_process
from cube.raft.replication import EntriesLost

EXIT_FAILED = 1
EXIT_USAGE = 2
# Restarting the agent does not help after these exit codes or after EXIT_USAGE, so the systemd unit
# lists them all in RestartPreventExitStatus. The values are the closest matches in sysexits.h.
EXIT_FOREIGN_DATA = 65  # EX_DATAERR: the data directory has files from another cluster
EXIT_TOO_OLD = 76  # EX_PROTOCOL: this release does not support the cluster's feature level
EXIT_REMOVED = 78  # EX_CONFIG: the node was removed from its cluster
NO_RESTART_EXIT_CODES = (EXIT_USAGE, EXIT_FOREIGN_DATA, EXIT_TOO_OLD, EXIT_REMOVED)


class Ended(Unavailable):
    """An error that stops the agent. `hint` tells the operator what to do, one command per line."""

    def __init__(self, what: str, why: str = "", hint: str = "", code: int = EXIT_FAILED) -> None:
        super().__init__(what)
        self.why = why
        self.hint = hint
        self.code = code


def removed(name: str, cluster: str, data_dir: str) -> Ended:
    """Return the error for a node that was permanently removed from its cluster."""
    return Ended(
        f"node {name} was removed from cluster {cluster or '(name unknown)'}",
        "a removed node cannot rejoin, but its host can join as a new node",
        f"rm -r {data_dir}\n"
        "cube cluster join-token    on a node of the cluster, to get the command to run here",
        EXIT_REMOVED,
    )


def duplicate_identity_error(place: str, data_dir: str, code: int = EXIT_FAILED) -> Ended:
    """Return the error to raise when two agents have the same identity and would share one vote."""
    return Ended(
        f"the node that owns this data directory is already running at {place}",
        "a copy of a data directory cannot be used for a second node",
        f"rm -r {data_dir}    to let this host join as a new node\n"
        "or, to run the node on this host, stop the other agent first",
        code,
    )


def exit_on_log_failure(data_dir: str, error: BaseException) -> None:
    """Exit the process immediately after a fatal Raft log error (see PySyncObjLog's `on_fatal`)."""
    code = None
    match error:
        case EntriesLost():
            print_fatal_error(
                "the cluster has lost log entries that this node still has",
                "a majority of voters restarted with older data, for example from a disk backup",
                f"rm -r {data_dir}    to keep the other nodes' state; then join again\n"
                "or, to keep this node's state, stop all other agents and run:\n"
                f"cube cluster recover --data-dir {data_dir}",
            )
            code = EXIT_REMOVED
        case TooOld():
            print_fatal_error(
                str(error),
                hint="install the same release as the other nodes (cube node ls -o wide)",
            )
            code = EXIT_TOO_OLD
        case _:
            pass
    if code is not None:
        logging.shutdown()
        os._exit(code)
    exit_process(error)
