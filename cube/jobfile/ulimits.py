"""Parse a group's `ulimits`, the per-process limits (setrlimit) that both drivers support."""

import difflib

from cube.jobfile.docker_keys import ULIMIT
from cube.model.job import DriverName, Ulimit
from cube.model.parsing.tree_reader import Table

# Limits that both drivers support. In addition, each driver supports one limit that the other
# driver does not.
_COMMON_NAMES = frozenset(
    {
        "core",
        "cpu",
        "data",
        "fsize",
        "memlock",
        "msgqueue",
        "nice",
        "nofile",
        "nproc",
        "rss",
        "rtprio",
        "rttime",
        "sigpending",
        "stack",
    }
)
ULIMIT_NAMES = {
    DriverName.DOCKER: _COMMON_NAMES | {"locks"},
    DriverName.PROCESS: _COMMON_NAMES | {"as"},
}


def read_ulimits(table: Table, driver: DriverName) -> tuple[Ulimit, ...]:
    """Read the limits, sorted by name so that their order in the file does not affect equality."""
    names = ULIMIT_NAMES[driver]
    limits = []
    for name, value in table.entries(len(names), "limits"):
        if name not in names:
            near = difflib.get_close_matches(name[:32], sorted(names), n=1)
            hint = f"did you mean `{near[0]}`?" if near else ", ".join(sorted(names))
            table.error(name, f"is not a limit that the {driver.value} driver supports", hint)
        elif isinstance(value, dict):
            inner = table.inner(name, value)
            soft = ULIMIT.read(inner, "soft", 0)
            hard = ULIMIT.read(inner, "hard", soft)
            if not inner.has("soft"):
                inner.error("soft", "is required")
            elif hard != -1 and (soft > hard or soft == -1) and inner.ok("soft", "hard"):
                problem = f"{soft} is greater than {inner.spelling.pair('hard', hard)}"
                inner.error("soft", problem, "-1 means unlimited")
            inner.close()
            limits.append(Ulimit(name, soft, hard))
        else:
            number = ULIMIT.read(table, name, 0)
            limits.append(Ulimit(name, number, number))
    return tuple(sorted(limits, key=lambda limit: limit.name))
