"""Generate a job file that lists every key, for `cube job init --all`.

A `#key = value` line shows a default, or an example if there is none. Lines that start with `# `
are explanations. The job file parser determines which keys each driver supports.
"""

import copy
import re
import textwrap
import tomllib
from collections.abc import Iterator
from typing import Any

from cube.jobfile.keys import SECTIONS
from cube.jobfile.read import parse_tree
from cube.jobfile.reference import default_of
from cube.jobfile.section import REQUIRED, Key
from cube.model.errors import BadConfig
from cube.model.job import CheckType, DriverName, MountType

Tree = dict[str, Any]

WIDTH = 96
# the section that gets no heading, because its entries are shown inline under [placement]
CONDITIONS = "groups.X.placement.affinities[]"
INTRO = """\
# A job file with every key. To use a key, uncomment it and its [heading].
# Values are defaults, or examples if a key has no default. Check with `cube job validate FILE`."""
# The lines of the template that are not commented out, keyed by table. They define the program to
# run and its port.
_UNCOMMENTED = {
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
# The required keys of each optional table, with one entry per variant (such as a mount type).
_OPTIONAL = {
    "cron": ['schedule = "30 6 * * *"'],
    "groups.X.mounts[]": [
        f'type = "{MountType.VOLUME}"\nsource = "data"\ntarget = "/data"',
        f'type = "{MountType.BIND}"\nsource = "/srv/data"\ntarget = "/srv"',
        f'type = "{MountType.TMPFS}"\ntarget = "/tmp"',
        f'type = "{MountType.FILESYSTEM}"\nfs_type = "nfs"\nsource = ":/uploads"\n'
        'options = "addr=192.0.2.10"\ntarget = "/uploads"',
        f'type = "{MountType.SECRET}"\nsource = "db-password"\ntarget = "password"',
        f'type = "{MountType.CONFIG}"\nsource = "app.toml"\ntarget = "settings.toml"',
    ],
    "groups.X.checks[]": [
        f'type = "{CheckType.HTTP}"',
        f'type = "{CheckType.TCP}"',
        f'type = "{CheckType.EXEC}"\ncommand = ["test", "-e", "/tmp/ready"]',
    ],
    "groups.X.middlewares[]": [
        'redirect_from = "^https://www[.](.*)"\nredirect_to = "https://${1}"'
    ],
    "groups.X.docker.post_start[]": ['command = ["touch", "/tmp/started"]'],
    "groups.X.docker.pre_stop[]": ['command = ["nginx", "-s", "quit"]'],
    "groups.X.autoscale": ["max = 10"],
    "volumes.X": [""],
}
# The mount that precedes [volumes.X], because only a mounted volume can have options.
_VOLUME_MOUNT = f'type = "{MountType.VOLUME}"\nsource = "state"\ntarget = "/state"'


def skeleton(name: str, driver: DriverName) -> str:
    """Return a job file template. The template stays valid when any key is uncommented."""
    given = {"": f'name = "{name}"\ntype = "service"', **_UNCOMMENTED[driver]}
    job: Tree = {}
    for path, text in given.items():
        _table_at(job, path).update(tomllib.loads(text))
    lines = [INTRO]
    for path, section in SECTIONS.items():
        if path == CONDITIONS:
            continue
        heading = f"[{_sample_path(path)}]"
        explained: set[str] = set()
        if path not in _OPTIONAL:
            text = given.get(path, "")
            if keys := list(_keys(job, path, text, explained)):
                above = [*_comment(section.intro), heading] if path else []
                lines += ["", *above, *text.splitlines(), *keys]
            continue
        for text in _OPTIONAL[path]:
            tree = _with_table(job, path, tomllib.loads(text))
            if _is_valid(tree):
                title = f"[{heading.replace('[]', '')}]" if path.endswith("[]") else heading
                if path == "volumes.X":
                    title = f"[[groups.web.mounts]]\n{_VOLUME_MOUNT}\n{title}"
                lines += ["", *(() if explained else _comment(section.intro))]
                lines += [f"#{line}" for line in (*title.splitlines(), *text.splitlines())]
                lines += _keys(tree, path, text, explained)
    return "\n".join(lines) + "\n"


def _with_table(job: Tree, path: str, table: Tree) -> Tree:
    tree = copy.deepcopy(job)
    if path == "cron":
        return tree | {"type": "cron", "cron": table}
    if path == "volumes.X":
        mount = tomllib.loads(_VOLUME_MOUNT)
        return _with_table(tree, "groups.X.mounts[]", mount) | {"volumes": {"state": table}}
    above, _, key = path.removesuffix("[]").rpartition(".")
    _table_at(tree, above)[key] = [table] if path.endswith("[]") else table
    return tree


def _keys(job: Tree, path: str, given: str, explained: set[str]) -> Iterator[str]:
    """Yield a commented-out line for each supported key that is not already set in `given`.

    A key's description is included only the first time that the key appears.
    """
    for name, key in SECTIONS[path].documented.items():
        default = default_of(path, name)
        value = (
            key.example
            if key.example and (key.default_note or default in ("", REQUIRED))
            else default
        )
        if name in tomllib.loads(given) or not _accepts(
            job, path, f"{key.needs}\n{name} = {value}"
        ):
            continue
        # Try a non-default value to find out whether this variant of the table supports the key.
        other = "true" if value == "false" else key.example or value
        if not _accepts(job, path, f"{key.needs}\n{name} = {other}"):
            continue
        if name not in explained:
            explained.add(name)
            yield from _comment(_description(key, job["groups"]["web"].get("driver")))
        yield f"#{name} = {value}"


def _description(key: Key, driver: str | None) -> str:
    text = key.help
    if driver == DriverName.PROCESS and key.process_help:
        text = (
            f"{text} {key.process_help[1:]}"
            if key.process_help.startswith("+")
            else key.process_help
        )
    return f"{text} Requires `{key.needs}`." if key.needs else text


def _accepts(job: Tree, path: str, text: str) -> bool:
    tree = copy.deepcopy(job)
    _table_at(tree, path).update(tomllib.loads(text))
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


def _sample_path(section: str) -> str:
    """Replace each X in a section's path with the name that the sample job uses."""
    path = section.replace("groups.X", "groups.web").replace("ports.X", "ports.http")
    return path.replace("volumes.X", "volumes.state")


def _table_at(tree: Tree, section: str) -> Tree:
    """Return the table at the section's path, creating it if it is missing."""
    table: Any = tree
    for part in _sample_path(section).split(".") if section else ():
        table = table.setdefault(part.removesuffix("[]"), {})
        table = table[0] if part.endswith("[]") else table
    assert isinstance(table, dict)
    return table
