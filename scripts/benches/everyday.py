"""Time everyday work with containers on Cube, Docker Compose and Swarm. Requires root.

    scripts/tools/conda-programs
    scripts/bench everyday --systems cube1 compose --only change logs

It needs the packages from .ci/install, and wrk for the `http` row. Progress and a table of medians go
to stderr. Compare cube1 (one host) with compose, and cube3 (three hosts) with swarm.

A host is a set of namespaces with a stock Docker Engine. Every image is already on every host, and
all systems build with the classic builder. Swarm uses an overlay network with `endpoint_mode: dnsrr`
and host ports, because its virtual addresses need IPVS, which CI's kernel lacks. It ignores
depends_on, and `stack deploy` does not wait, so it counts as returned once all tasks are healthy.
Otherwise, every system has its default settings.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import shlex
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from dataclasses import asdict, dataclass
from pathlib import Path

from benches._everyday.lab import Lab, remove_cgroups
from benches._everyday.rows import ROWS
from benches._everyday.systems import Compose, Cube, Swarm, System
from benches._everyday.trial import Sizes, Trial

from tests.faults.networks import why_no_hosts
from tests.support.programs import find_program, why_missing

# The class of each system, and its number of hosts.
SYSTEMS: dict[str, tuple[type[System], int]] = {
    "cube1": (Cube, 1),
    "compose": (Compose, 1),
    "cube3": (Cube, 3),
    "swarm": (Swarm, 3),
}
RIVALS = (("cube1", "compose"), ("cube3", "swarm"))


@dataclass(frozen=True)
class Result:
    samples: dict[str, list[float]]
    details: dict[str, list[object]]
    load: dict[str, float]  # the load average at the start of each row
    errors: dict[str, str]  # by row


def parse(args: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "scripts/bench everyday", description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    add = parser.add_argument
    add("--systems", nargs="+", choices=SYSTEMS, default=list(SYSTEMS))
    add("--only", nargs="+", choices=ROWS, metavar="ROW", help=", ".join(ROWS))
    add("--repeat", type=int, default=1, metavar="N", help="run each row except `kill` N times")
    add("--scale", type=int, default=Sizes.scaled_replicas, help="replicas in the `scale` row")
    add("--idle", type=int, default=Sizes.idle_containers, help="containers in the `idle` row")
    add("--lines", type=int, default=Sizes.log_lines, help="lines in the `logs` row")
    add("--hold", action="store_true", help="keep the hosts until Ctrl-C, for profiling")
    options = parser.parse_args(args)
    options.sizes = Sizes(options.scale, options.idle, options.lines)
    if min(options.repeat, options.scale, options.lines) < 1 or options.idle < 3:
        parser.error("--repeat, --scale and --lines must be at least 1, and --idle at least 3")
    if "http" in (options.only or ROWS) and not find_program("wrk"):
        parser.error("the `http` row needs wrk; run apt-get install wrk")
    if not (find_program("caddy") and find_program("docker-compose")):
        parser.error("this benchmark needs more programs; run scripts/tools/conda-programs")
    programs = ("busybox", "cc", "curl", "docker", "dockerd", "docker-registry", "pgrep")
    if reason := why_missing(*programs) or why_no_hosts():
        parser.error(f"this benchmark cannot run: {reason}")
    return options


def measure(name: str, options: argparse.Namespace, images: Path) -> Result:
    """Run the rows on one system. If a row fails, record its error and run the next one."""
    kind, host_count = SYSTEMS[name]
    rows = [row for row in ROWS if row in (options.only or ROWS)]
    if name == "cube1" and not options.only:
        rows.remove("rolling")  # slow, and the same as on cube3
    with contextlib.ExitStack() as stack:
        trial = Trial(kind(Lab(host_count, images, stack)), options.sizes)
        result = Result(trial.samples, trial.details, {}, {})
        for row in rows:
            print(time.strftime("%T"), name, row, file=sys.stderr)
            result.load[row] = round(os.getloadavg()[0], 1)
            try:
                for _ in range(options.repeat):
                    ROWS[row](trial)
            except (OSError, AssertionError, ValueError, subprocess.SubprocessError) as error:
                result.errors[row] = repr(error)
                print(f"  failed: {error}", file=sys.stderr)
        if options.hold:
            for host in trial.lab.hosts:
                print(shlex.join(host.wrap("bash")), file=sys.stderr)
            with contextlib.suppress(KeyboardInterrupt):
                signal.pause()
    return result


def format_number(value: float) -> str:
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def format_table(results: dict[str, Result]) -> str:
    """Return the medians as Markdown. A ratio above 1 means that Cube is that many times worse."""
    pairs = [pair for pair in RIVALS if set(pair) <= set(results)]
    head = ["", "n", *results, *(f"{cube} vs {rival}" for cube, rival in pairs)]
    lines = [head, ["---"] * len(head)]
    for label in dict.fromkeys(label for one in results.values() for label in one.samples):
        found = {name: one.samples[label] for name, one in results.items() if label in one.samples}
        medians = {name: statistics.median(values) for name, values in found.items()}
        cells = [format_number(medians[name]) if name in medians else "–" for name in results]
        for pair in pairs:
            is_rate = label.endswith("/s)")
            a, b = (medians.get(name) for name in (pair[::-1] if is_rate else pair))
            cells.append(f"{a / b:.2f}" if a is not None and b else "–")
        lines.append([label, str(min(map(len, found.values()))), *cells])
    return "\n".join(f"| {' | '.join(line)} |" for line in lines)


def main(args: list[str]) -> dict[str, object]:
    options = parse(args)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the hosts are removed
    try:
        with tempfile.TemporaryDirectory(prefix="everyday-images-") as images:
            results = {name: measure(name, options, Path(images)) for name in options.systems}
    finally:
        remove_cgroups()
    print(format_table(results), file=sys.stderr)
    failed = [f"{name} {row}" for name, one in results.items() for row in one.errors]
    print(
        f"\nRatios above 1: Cube is worse. Failed: {', '.join(failed) or 'none'}", file=sys.stderr
    )
    by_system = {name: vars(one) for name, one in results.items()}
    return {"sizes": asdict(options.sizes), "failed": failed, **by_system}
