"""Tests that Ctrl-C stops `cube dev` no matter what the interpreter is doing."""

import signal
from pathlib import Path
from typing import cast

import pytest

from cube.cli.commands.dev import DevAgent, DevCluster, _wait_for_agents_to_exit


class Running:
    is_running = True


class InterruptedFinalizer:
    """An object that receives SIGINT during `__del__`, where Python prints and ignores exceptions."""

    def __init__(self, cluster: DevCluster) -> None:
        self._cluster = cluster

    def __del__(self) -> None:
        self._cluster.interrupt(signal.SIGINT, None)


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
def test_ctrl_c_during_a_python_finalizer_still_stops_the_dev_cluster(tmp_path: Path) -> None:
    cluster = DevCluster(tmp_path, [cast("DevAgent", Running())])
    closing = InterruptedFinalizer(cluster)
    del closing
    with pytest.raises(KeyboardInterrupt):
        _wait_for_agents_to_exit(cluster)
