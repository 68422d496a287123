"""Run the same work on three nodes of Cube and of Nomad, and compare them. Requires root.

    scripts/build
    micromamba create --prefix .build/nomad --channel conda-forge nomad=1.11
    scripts/bench versus --cube dist/cube --nomad .build/nomad/bin/nomad

It also needs util-linux, iproute2 and busybox. Progress and the table go to stderr. The conditions
and the latest results are in docs/internals/benchmarks.md.
"""

import argparse
import json
import os
import shutil
import sys
from dataclasses import asdict
from pathlib import Path

from benches._versus.lab import PATH, Figures, in_namespaces, open_lab
from benches._versus.report import table
from benches._versus.rows import ROWS, SMALL, Sizes, measure
from benches._versus.systems import Cube, Nomad

BENCH = Path(__file__).resolve().parents[1] / "bench"


def parse(args: list[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "scripts/bench versus", description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("--cube", type=Path, help="the single-file build of Cube")
    parser.add_argument("--nomad", type=Path, help="Nomad's program")
    parser.add_argument("--only", metavar="ROW,...", help=", ".join(ROWS))
    parser.add_argument("--small", action="store_true", help="use small counts, for a quick trial")
    parser.add_argument("--home", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args(args)
    wanted = options.only.split(",") if options.only else list(ROWS)
    needed = {"start", "idle"} if "memory" in wanted else {"start"}
    options.rows = [name for name in ROWS if name in needed or name in wanted]
    options.busybox = shutil.which("busybox", path=PATH)
    if unknown := set(wanted) - set(ROWS):
        parser.error(f"unknown row: {', '.join(sorted(unknown))}")
    if not options.cube and not options.nomad:
        parser.error("specify --cube, --nomad or both")
    if "checks" in options.rows and not options.busybox:
        parser.error("the `checks` row needs busybox")
    if os.geteuid():
        parser.error("this benchmark needs root")
    return options


def main(args: list[str]) -> Figures:
    options = parse(args)
    if options.home is None:
        output = in_namespaces([str(BENCH), "versus", *args])
        return dict(json.loads(output)) if output else sys.exit("the benchmark failed")
    open_lab()
    sizes, results = SMALL if options.small else Sizes(), {}
    for kind, program in ((Cube, options.cube), (Nomad, options.nomad)):
        if program is not None:
            system = kind(options.home, program.resolve())
            results[system.name] = measure(system, options.rows, sizes, options.busybox)
    print(table(results), file=sys.stderr)
    return {"sizes": asdict(sizes), **results}
