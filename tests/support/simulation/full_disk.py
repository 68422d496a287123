"""Helpers for simulation/test_full_disk.py, which other tests use too."""

import multiprocessing
from collections.abc import Callable, Coroutine
from concurrent.futures import ProcessPoolExecutor
from typing import Any

from tests.simulation.cluster import Cluster

type Scenario[T] = Callable[[Cluster], Coroutine[Any, Any, T]]


def run_in_subprocess[T](scenario: Scenario[T], size: int = 3) -> T:
    """Run the scenario in a separate process and return its result."""
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
        return process.submit(run_scenario, scenario, size).result()


def run_scenario[T](scenario: Scenario[T], size: int) -> T:
    cluster, found = Cluster(seed=3, size=size), []

    async def main() -> None:
        found.append(await scenario(cluster))

    cluster.run(main())
    return found[0]
