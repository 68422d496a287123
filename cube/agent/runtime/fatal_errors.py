"""Errors and exit codes for failures that only an operator can fix."""

from __future__ import annotations

import logging
import os

from cube.agent.runtime.logs import print_fatal_error
from cube.model.errors import DataTooOld, TooOld, Unavailable
from cube.model.levels import OLDEST_RELEASE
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
        f"node {name} was removed from cluster {cluster or 'of its data directory'}",
        "a removed node cannot come back; its host can join as a new node",
        f"rm -r {data_dir}\n"
        "cube cluster join-token    on a node of the cluster: prints the line to paste here",
        EXIT_REMOVED,
    )


def duplicate_identity_error(place: str, data_dir: str, code: int = EXIT_FAILED) -> Ended:
    """Return the error to raise when two agents have the same identity and would share one vote."""
    return Ended(
        f"the node of this data directory is running at {place}",
        "a copied data directory does not make a second node",
        f"rm -r {data_dir}    to make this host a new node, which can join\n"
        "or end the other agent first, if the node belongs here",
        code,
    )


def exit_on_log_failure(data_dir: str, error: BaseException) -> None:
    """Exit the process immediately after a fatal Raft log error (see PySyncObjLog's `on_fatal`)."""
    code = None
    match error:
        case EntriesLost():
            print_fatal_error(
                "the cluster has lost entries of its log that this node has",
                "most of the voters came back with older data, for example from a backup of their disks",
                f"rm -r {data_dir}    to continue with the state of the others: this host can join again\n"
                "or, to continue with the state of this node, end all other agents and run:\n"
                f"cube cluster recover --data-dir {data_dir}",
            )
            code = EXIT_REMOVED
        case DataTooOld():  # sent by another node: this node's own data was checked at start-up
            print_fatal_error(
                "cannot follow this cluster's log",
                f"it begins before Cube {OLDEST_RELEASE}, which this release no longer supports",
                f"upgrade every other node to {OLDEST_RELEASE}, and then to this release\n"
                f"rm -r {data_dir}    if this host has only just joined; then join again",
            )
            code = EXIT_TOO_OLD
        case TooOld():
            print_fatal_error(
                str(error), hint="install the release of the other nodes (cube node ls -o wide)"
            )
            code = EXIT_TOO_OLD
        case _:
            pass
    if code is not None:
        logging.shutdown()
        os._exit(code)
    exit_process(error)
