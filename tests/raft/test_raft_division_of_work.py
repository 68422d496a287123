"""Tests that PySyncObj's own code replicates an ordinary write."""

import inspect
import sys
from collections.abc import Callable
from typing import Any

import pysyncobj.pickle
import pysyncobj.syncobj
import pytest

from cube.raft.applying import Applier
from cube.raft.member import Member
from cube.raft.replication import Replication
from cube.raft.storage.journal import FileJournal
from tests.raft.simulation.cluster import Cluster
from tests.raft.simulation.scenario import RECOVERY_S, run_seed


def library_stack() -> tuple[str, ...]:
    """Return the functions of PySyncObj's that are running, innermost first."""
    names = []
    frame: Any = sys._getframe()
    while frame := frame.f_back:
        if frame.f_code.co_filename == pysyncobj.syncobj.__file__:
            names.append(frame.f_code.co_name)
    return tuple(names)


def test_library_appends_sends_stores_commits_and_applies_a_write() -> None:
    cluster = Cluster(seed=1, voters=3)
    del cluster.hosts[3:]  # learners fetch the log without the library
    callers: dict[str, set[tuple[str, ...]]] = {}

    def watch(owner: type, name: str) -> None:
        original: Callable[..., object] = getattr(owner, name)

        def watched(*arguments: object) -> object:
            callers.setdefault(name, set()).add(library_stack()[:1])
            return original(*arguments)

        patch.setattr(owner, name, watched)

    with pytest.MonkeyPatch.context() as patch:
        watch(FileJournal, "add")
        watch(Replication, "send")
        watch(Member, "commit_to")
        watch(Applier, "apply")
        with cluster.running():
            assert cluster.accepts_a_write(RECOVERY_S)
            callers.clear()
            assert cluster.accepts_a_write(RECOVERY_S)
            assert cluster.scheduler.run_until(cluster.has_converged, RECOVERY_S)
            assert cluster.hosts[0].node is not None
            raft = cluster.hosts[0].node.member._raft
    assert callers == {
        "add": {("_checkCommandsToApply",), ("__onMessageReceived",)},
        "send": {("__sendAppendEntries",), ("__sendNextNodeIdx",)},
        "commit_to": {("_onTick",), ("__onMessageReceived",)},
        "apply": {("__applyLogEntries",)},
    }
    assert type(raft) is pysyncobj.SyncObj
    methods = {name for name, _ in inspect.getmembers(pysyncobj.SyncObj, inspect.isfunction)}
    assert methods & vars(raft).keys() == {"_SyncObj__doApplyCommand"}


def test_library_never_pickles(monkeypatch: pytest.MonkeyPatch) -> None:
    """These seeds include snapshots, restarts and changes of voters."""
    calls: list[str] = []
    for name in ("load", "loads", "dump", "dumps"):
        monkeypatch.setattr(pysyncobj.pickle, name, lambda *_, name=name: calls.append(name))
    results = [run_seed(seed) for seed in range(1, 21)]
    assert not any(result.failure for result in results)
    assert any(result.counts["snapshot received"] for result in results)
    assert any(result.counts["voter added"] for result in results)
    assert calls == []
