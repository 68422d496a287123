"""A job file with every key, for `cube job init --all`. `#key = value` is a default, or an example where
there is none; lines that begin with `# ` explain it. Which keys a driver has is asked of the reader of
job files."""

from __future__ import annotations

import copy
import re
import textwrap
import tomllib
from collections.abc import Iterator

from cube.jobfile.facts import REQUIRED, Tree, default_of, named, table_at
from cube.jobfile.read import parse_tree
from cube.jobfile.reference import SECTIONS, Key
from cube.model.errors import BadConfig
from cube.model.job import CheckType, DriverName, MountType

WIDTH = 96
CONDITIONS = "groups.X.placement.affinities[]"  # its keys stand in the values of [placement]
INTRO = """\
# A job file with every key. To use one, remove the # in front of it, and in front of its [heading].
# The values are the defaults, or examples where there is none. `cube job validate FILE` checks them."""
# Without a #, by table: what runs, and where it answers.
_GIVEN = {
    DriverName.DOCKER: {
        "groups.X": 'image = "nginx:1.27"',
        "groups.X.ports.X": "target = 80",
    },
    DriverName.PROCESS: {
        "groups.X": """\
driver = "process"
command = ["sh", "-c", "exec python3 -m http.server $CUBE_PORT_HTTP"]""",
        "groups.X.ports.X": "",
    },
}
# Tables that a job has only if it needs them, some of several kinds: what is required there.
_OPTIONAL = {
    "cron": ['schedule = "30 6 * * *"'],
    "groups.X.mounts[]": [
        f'type = "{MountType.VOLUME}"\nsource = "data"\ntarget = "/data"',
        f'type = "{MountType.BIND}"\nsource = "/srv/data"\ntarget = "/srv"',
        f'type = "{MountType.TMPFS}"\ntarget = "/tmp"',
        f'type = "{MountType.SECRET}"\nsource = "db-password"\ntarget = "password"',
        f'type = "{MountType.CONFIG}"\nsource = "app.toml"\ntarget = "settings.toml"',
    ],
    "groups.X.checks[]": [
        f'type = "{CheckType.HTTP}"',
        f'type = "{CheckType.TCP}"',
        f'type = "{CheckType.EXEC}"\ncommand = ["test", "-e", "/tmp/ready"]',
    ],
}


def skeleton(name: str, driver: DriverName) -> str:
    """The file. It is valid as it is, and with each of its keys."""
    given = {"": f'name = "{name}"\ntype = "service"', **_GIVEN[driver]}
    job: Tree = {}
    for path, text in given.items():
        table_at(job, path).update(tomllib.loads(text))
    lines = [INTRO]
    for path, section in SECTIONS.items():
        if path == CONDITIONS:
            continue
        heading = f"[{named(path)}]"
        told: set[str] = set()
        if path not in _OPTIONAL:
            text = given.get(path, "")
            if keys := list(_keys(job, path, text, told)):
                above = [*_comment(section.text), heading] if path else []
                lines += ["", *above, *text.splitlines(), *keys]
            continue
        for text in _OPTIONAL[path]:
            tree = _with_table(job, path, tomllib.loads(text))
            if _is_valid(tree):
                title = f"[{heading.replace('[]', '')}]" if path.endswith("[]") else heading
                lines += ["", *(() if told else _comment(section.text))]
                lines += [f"#{line}" for line in (title, *text.splitlines())]
                lines += _keys(tree, path, text, told)
    return "\n".join(lines) + "\n"


def _with_table(job: Tree, path: str, table: Tree) -> Tree:
    tree = copy.deepcopy(job)
    if path == "cron":
        return tree | {"type": "cron", "cron": table}
    above, _, key = path.removesuffix("[]").rpartition(".")
    table_at(tree, above)[key] = [table]
    return tree


def _keys(job: Tree, path: str, given: str, told: set[str]) -> Iterator[str]:
    """The table's other keys, as comments; each explained once."""
    for name, key in SECTIONS[path].keys.items():
        default = default_of(path, name)
        value = (
            key.example if key.example and (key.default or default in ("", REQUIRED)) else default
        )
        if name in tomllib.loads(given) or not _has(job, path, f"{key.needs}\n{name} = {value}"):
            continue
        # Another value than the default shows whether this kind of table has the key.
        other = "true" if value == "false" else key.example or value
        if not _has(job, path, f"{key.needs}\n{name} = {other}"):
            continue
        if name not in told:
            told.add(name)
            yield from _comment(_told(key, job["groups"]["web"].get("driver")))
        yield f"#{name} = {value}"


def _told(key: Key, driver: str | None) -> str:
    text = key.text
    if driver == DriverName.PROCESS and key.process:
        text = f"{text} {key.process[1:]}" if key.process.startswith("+") else key.process
    return f"{text} Requires `{key.needs}`." if key.needs else text


def _has(job: Tree, path: str, text: str) -> bool:
    tree = copy.deepcopy(job)
    table_at(tree, path).update(tomllib.loads(text))
    return _is_valid(tree)


def _comment(text: str) -> list[str]:
    plain = re.sub(r"\[([^]]+)\]\([^)]+\)", r"\1", text).replace("**", "")
    return textwrap.wrap(plain, WIDTH, initial_indent="# ", subsequent_indent="# ")


def _is_valid(tree: Tree) -> bool:
    try:
        parse_tree(tree)
    except BadConfig:
        return False
    return True
