"""A background client that keeps writing to the cluster while nodes fail and return."""

import itertools
import threading
import time

from tests.e2e.harness import Node, TestCluster, wait_for

PAUSE_S = 0.05  # pause between writes, to limit CPU use
CONFIGS_PATH = "/v1/configs?limit=1000"


class Writer:
    """A context manager that keeps writing configs, rotating through the running nodes.

    `pause_ms` is the longest interval without an acknowledged write.
    """

    def __init__(self, cluster: TestCluster) -> None:
        self.written: set[str] = set()
        self.pause_ms = 0
        self._cluster = cluster
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)

    def __enter__(self) -> Writer:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        self._thread.join()

    def _run(self) -> None:
        last = time.monotonic()
        for number in itertools.count():
            name = f"load-{number}"
            while not self._write(name, number):
                if self._stopped.wait(PAUSE_S):
                    return
            now = time.monotonic()
            self.written.add(name)
            self.pause_ms = max(self.pause_ms, round((now - last) * 1000))
            last = now
            if self._stopped.wait(PAUSE_S):
                return

    def _write(self, name: str, turn: int) -> bool:
        running = self._cluster.running()
        for place in range(len(running)):
            node = running[(turn + place) % len(running)]
            try:
                node.call("POST", "/v1/configs", {"name": name, "value": name})
            except OSError as error:
                # the write succeeded earlier, but its response was lost
                if getattr(error, "code", 0) == 409:
                    return True
            else:
                return True
        return False

    def wait_for(self, more: int) -> None:
        """Wait until `more` additional writes have been acknowledged."""
        enough = len(self.written) + more
        wait_for("writes go on", lambda: len(self.written) >= enough)

    def check(self) -> None:
        """Assert that every acknowledged write reaches every running node."""
        for node in self._cluster.running():
            wait_for(
                f"every acknowledged write is at {node.name}",
                lambda at=node: self._has_all_writes(at),  # type: ignore[misc]
            )

    def _has_all_writes(self, node: Node) -> bool:
        known: set[str] = set()
        page = node.get(CONFIGS_PATH)
        while True:
            known |= {config["name"] for config in page["items"]}
            if page["next"] is None:
                return self.written <= known
            page = node.get(f"{CONFIGS_PATH}&cursor={page['next']}")
