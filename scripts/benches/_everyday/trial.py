"""Take samples of one system, by timing its commands and by probing it from a container."""

import contextlib
import os
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from benches._everyday.lab import Usage, growth, wait_until
from benches._everyday.systems import System

SLOW_S = 1
SLOW_ATTEMPTS_MAX = 60  # listed for each probe


@dataclass(frozen=True)
class Sizes:
    scaled_replicas: int = 50
    idle_containers: int = 30
    log_lines: int = 200_000


class Attempt(NamedTuple):
    start_s: float
    duration_s: float
    is_ok: bool


def parse_attempts(output: str) -> list[Attempt]:
    """Parse the complete lines of probe.c's output, and return them in order of their start."""
    lines = map(str.split, output.split("\n")[:-1])
    return sorted(Attempt(float(start), float(took), ok == "1") for start, took, ok in lines)


def percentile_ms(attempts: list[Attempt], percent: int) -> float:
    return 1000 * sorted(one.duration_s for one in attempts)[len(attempts) * percent // 100]


def failure_times(attempts: list[Attempt]) -> list[float]:
    return [one.start_s for one in attempts if not one.is_ok]


class Trial:
    """The samples of one system by label, and details that help to explain them."""

    def __init__(self, system: System, sizes: Sizes) -> None:
        self.system, self.lab, self.sizes = system, system.lab, sizes
        self.samples: dict[str, list[float]] = defaultdict(list)
        self.details: dict[str, list[object]] = defaultdict(list)
        self.has_logs = False

    def record(self, label: str, value: float) -> None:
        self.samples[label].append(round(value, 3))
        print(f"  {type(self.system).__name__}: {label}: {value:.3f}", file=sys.stderr)

    def time_command(
        self, label: str, verb: str, argument: object = "", **conditions: Callable[[], bool]
    ) -> str:
        """Run a command and return its output.

        Record when it returns, when each condition first holds, and the CPU time used.
        """
        before, start_s = self._cpu_s(), time.monotonic()
        with ThreadPoolExecutor() as pool:
            command = pool.submit(lambda: (self.system.do(verb, argument), time.monotonic()))

            def has_failed() -> bool:
                return command.done() and command.exception() is not None

            def is_decided(condition: Callable[[], bool]) -> bool:
                return has_failed() or condition()

            for name, condition in conditions.items():
                wait_until(partial(is_decided, condition), 0.05)
                if not has_failed():
                    self.record(
                        f"{label}: {name.replace('_', ' ')} (s)", time.monotonic() - start_s
                    )
        output, end_s = command.result()
        self.record(f"{label}: command returns (s)", end_s - start_s)
        self.details[f"{label}: CPU (s)"].append(growth(before, self._cpu_s()))
        return output

    def _cpu_s(self) -> Usage:
        used, times = self.lab.cpu_s(), os.times()
        used["command line"] = times.children_user + times.children_system
        return used

    def probe_command(self, mode: str) -> str:
        """Return a command for the last host that runs probe.c in the client's container."""
        return f"nsenter -t {self.system.find_pid('client')} -m -n /bin/probe {mode}"

    @contextlib.contextmanager
    def probing(self, mode: str) -> Iterator[Callable[[], list[Attempt]]]:
        """Run probe.c during the block. Yield a function that returns its attempts so far."""
        log = self.lab.directory / "probe.log"
        log.write_text("")
        command = self.lab.last.wrap(f"{self.probe_command(mode)} >>{log}")
        with subprocess.Popen(command, stdin=subprocess.PIPE, stderr=subprocess.PIPE) as process:
            wait_until(log.read_text, 0.01)
            yield lambda: parse_attempts(log.read_text())
            process.communicate()  # unfinished attempts keep stderr open, so this waits for them
        attempts = parse_attempts(log.read_text())
        slow = [
            (round(one.start_s - attempts[0].start_s, 2), round(one.duration_s, 2), one.is_ok)
            for one in attempts
            if one.duration_s > SLOW_S or not one.is_ok
        ]
        label = f"probe {mode}: failed or slow (start, duration, success)"
        self.details[label].append(slow[:SLOW_ATTEMPTS_MAX])
