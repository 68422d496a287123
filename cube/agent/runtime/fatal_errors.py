"""How an agent ends for a reason that only a person can mend."""

from __future__ import annotations

import logging
import os

from cube.agent.runtime.logs import complain
from cube.model.errors import TooOld, Unavailable
from cube.raft.log import end_process
from cube.raft.replication import EntriesLost

EXIT_FAILED = 1
EXIT_USAGE = 2
# Starting again does not help after these, nor after EXIT_USAGE: RestartPreventExitStatus in the unit of
# systemd. They are those of sysexits.h that come nearest.
EXIT_FOREIGN_DATA = 65  # EX_DATAERR: of the data directory's files, some are another cluster's
EXIT_TOO_OLD = 76  # EX_PROTOCOL: the cluster uses what this release does not know
EXIT_REMOVED = 78  # EX_CONFIG
FINAL = (EXIT_USAGE, EXIT_FOREIGN_DATA, EXIT_TOO_OLD, EXIT_REMOVED)


class Ended(Unavailable):
    """`hint` is what to do, a command a line."""

    def __init__(self, what: str, why: str = "", hint: str = "", code: int = EXIT_FAILED) -> None:
        super().__init__(what)
        self.why = why
        self.hint = hint
        self.code = code


def removed(name: str, cluster: str, data_dir: str) -> Ended:
    """The cluster has this node no more, and never again."""
    return Ended(
        f"node {name} was removed from cluster {cluster or 'of its data directory'}",
        "a removed node cannot come back; its host can join as a new node",
        f"rm -r {data_dir}\n"
        "cube cluster join-token    on a node of the cluster: prints the line to paste here",
        EXIT_REMOVED,
    )


def copied(place: str, data_dir: str, code: int = EXIT_FAILED) -> Ended:
    """Another agent has this node's identity, and both would vote as one."""
    return Ended(
        f"the node of this data directory is running at {place}",
        "a copied data directory does not make a second node",
        f"rm -r {data_dir}    to make this host a new node, which can join\n"
        "or end the other agent first, if the node belongs here",
        code,
    )


def end_with_log(data_dir: str, error: BaseException) -> None:
    """The log is dead (see PySyncObjLog's `on_fatal`), and the process ends at once."""
    code = None
    match error:
        case EntriesLost():
            complain(
                "the cluster has lost entries of its log that this node has",
                "most of the voters came back with older data, for example from a backup of their disks",
                f"rm -r {data_dir}    to continue with the state of the others: this host can join again\n"
                "or, to continue with the state of this node, end all other agents and run:\n"
                f"cube cluster recover --data-dir {data_dir}",
            )
            code = EXIT_REMOVED
        case TooOld():
            complain(
                str(error), hint="install the release of the other nodes (cube node ls -o wide)"
            )
            code = EXIT_TOO_OLD
        case _:
            pass
    if code is not None:
        logging.shutdown()
        os._exit(code)
    end_process(error)
