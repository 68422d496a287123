"""A load generator whose clients keep looking up a service and sending requests to it."""

import http.client
import itertools
import json
import threading
import time
import urllib.error
import urllib.request
from collections import Counter

from tests.e2e.harness import TestCluster

CLIENTS = 4
LOOKUP_INTERVAL_S = 0.2  # how long a lookup result is cached
PAUSE_S = 0.03  # pause between a client's requests, to limit CPU use
TIMEOUT_S = 5.0


class Load:
    """A context manager that keeps a service under load until the block exits.

    `requests` counts the requests sent, and `failures` lists the requests that did not get a 200
    response. `lowest` is the smallest number of endpoints that a lookup returned. Each client
    cycles through all endpoints. Like the CLI, a client can query any node, and passes `min_index`
    to avoid reading state that is older than it has already seen.
    """

    def __init__(self, cluster: TestCluster, service: str, path: str = "/") -> None:
        self.requests = 0
        self.failures: list[str] = []
        self.lowest = 0
        self.by_endpoint: Counter[str] = Counter()
        self._cluster = cluster
        self._service = service
        self._path = path
        self._lock = threading.Lock()
        self._stopped = threading.Event()
        self._threads = [
            threading.Thread(target=self._run, args=(number,), daemon=True)
            for number in range(CLIENTS)
        ]

    def __enter__(self) -> Load:
        self.lowest = len(self._look_up(0, 0)[0])
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stopped.set()
        for thread in self._threads:
            thread.join()

    def check(self, lowest: int) -> None:
        """Assert that no request failed and that there were always at least `lowest` endpoints."""
        assert self.failures == [], f"{len(self.failures)} of {self.requests}: {self.failures[:5]}"
        assert self.requests > 0, "nobody asked"
        assert self.lowest >= lowest, f"only {self.lowest} endpoints were there"

    def _run(self, number: int) -> None:
        index, endpoints, looked_up_at = 0, [""], -LOOKUP_INTERVAL_S
        for turn in itertools.count(number):
            if self._stopped.wait(PAUSE_S):
                return
            if time.monotonic() - looked_up_at >= LOOKUP_INTERVAL_S:
                looked_up_at = time.monotonic()
                endpoints, index = self._look_up(turn, index)
                with self._lock:
                    self.lowest = min(self.lowest, len(endpoints))
            if endpoints:
                self._ask(endpoints[turn % len(endpoints)])

    def _look_up(self, turn: int, index: int) -> tuple[list[str], int]:
        """Return the service's addresses and their log index, skipping unresponsive nodes."""
        while True:
            nodes = self._cluster.running()
            node = nodes[turn % len(nodes)]
            turn += 1
            url = f"http://{node.address}/v1/services/{self._service}?min_index={index}"
            try:
                with urllib.request.urlopen(url, timeout=TIMEOUT_S) as answer:
                    found = [endpoint["address"] for endpoint in json.load(answer)["endpoints"]]
                    return found, int(answer.headers["X-Cube-Index"])
            except (OSError, http.client.HTTPException) as error:
                if self._stopped.wait(0.02):
                    return [], index
                if isinstance(error, urllib.error.HTTPError) and error.code not in (503, 504):
                    raise

    def _ask(self, address: str) -> None:
        started_at = time.monotonic()
        try:
            with urllib.request.urlopen(
                f"http://{address}{self._path}", timeout=TIMEOUT_S
            ) as answer:
                answer.read()
            failure = ""
        except (OSError, http.client.HTTPException) as error:
            failure = f"{address} after {time.monotonic() - started_at:.2f} s: {error!r}"
        with self._lock:
            self.requests += 1
            self.by_endpoint[address] += 1
            if failure:
                self.failures.append(failure)
