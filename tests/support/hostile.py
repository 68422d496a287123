"""Worst-case request bodies that any user with the viewer role may send.

Each body is as expensive to process as the size limit allows. Tests and a benchmark use them to
measure how long one request can block a node.
"""

import json
from typing import NamedTuple

from cube.model.parsing.tree_text import TEXT_BYTES_MAX

TOML, JSON, YAML = "application/toml", "application/json", "application/yaml"


class Payload(NamedTuple):
    """A media type and request body for the routes that accept a job."""

    type: str
    body: bytes


def _toml(text: str) -> Payload:
    return Payload(TOML, text[:TEXT_BYTES_MAX].encode())


def _json(tree: object) -> Payload:
    return Payload(JSON, json.dumps(tree, separators=(",", ":")).encode())


def _job(**keys: object) -> Payload:
    """Return a job with 64 groups, each of which has the given settings.

    If a setting's value is callable, it is called with the group's number.
    """
    common = {"driver": "process", "command": ["true"], "resources": {"cpu": 0, "memory": 0}}
    groups = {
        f"g{number}": common
        | {key: value(number) if callable(value) else value for key, value in keys.items()}
        for number in range(64)
    }
    return _json({"name": "hostile", "type": "service", "groups": groups})


def _constraints(operator: str, value: str, count: int) -> object:
    return lambda group: {
        "constraints": [
            {"attribute": "node.id", "operator": operator, "value": value.format(group, number)}
            for number in range(count)
        ]
    }


LETTERS = ".".join("bcdefghijklmnopqrstuvwxyz")
NAMES = [f"{'n' * 58}{number:02}" for number in range(64)]
MISSPELLED_NAMES = [f"{'n' * 57}x{number:02}" for number in range(64)]

TEXTS: dict[str, Payload] = {
    # Inputs that stress the parsers.
    "toml: dotted keys": _toml("".join(f"a{n}.{LETTERS}=1\n" for n in range(9000))),
    "toml: dotted keys, fewer": _toml("".join(f"a{n}.{LETTERS}=1\n" for n in range(780))),
    "toml: headers": _toml("".join(f"[a.b{n}.c.d.e.f.g]\n" for n in range(26_000))),
    "toml: headers, fewer": _toml("".join(f"[a.b{n}.c.d.e.f.g]\n" for n in range(3_300))),
    "toml: quotes and a backslash": _toml('a="' + '\\"' * 250_000 + "\\"),
    "toml: escapes": _toml('a="' + "\\n" * 260_000),
    "toml: one long number": _toml("a=" + "9" * TEXT_BYTES_MAX),
    "toml: many numbers": _toml("a=[" + "1," * 99_000 + "]"),
    "toml: many tables": _toml("a=[" + "{}," * 45_000 + "]"),
    "toml: comments": _toml("#\n" * 99_000),
    "json: numbers": Payload(JSON, b"[" + b"1," * 262_000 + b"1]"),
    "json: empty objects": Payload(JSON, b"[" + b"{}," * 174_000 + b"1]"),
    "json: one key again and again": Payload(JSON, b"{" + b'"a":1,' * 87_000 + b'"a":1}'),
    "json: depth": Payload(JSON, b"[" * 500_000),
    "yaml: numbers": Payload(YAML, b"a: [" + b"1," * 19_000 + b"1]"),
    "yaml: too many numbers": Payload(YAML, b"a: [" + b"1," * 260_000 + b"1]"),
    "yaml: aliases": Payload(
        YAML,
        b"".join(
            b"a%d: &a%d [%s]\n" % (n, n, b",".join([b"*a%d" % (n - 1)] * 9) if n else b"1")
            for n in range(30)
        ),
    ),
    "yaml: nested defaults": Payload(
        YAML, b"name: x\na: " + b"${A:-" * 7 + b"${A:-b}" * 9000 + b"}" * 7
    ),
    "yaml: dollars": Payload(YAML, b"name: x\na: '" + b"$$" * 30_000 + b"'"),
    # Inputs that stress validation and error reporting.
    "unknown keys": _json({f"k{n}": 1 for n in range(48_000)}),
    "unknown keys in groups": _job(**{f"key{n}": 1 for n in range(500)}),
    "groups with like names": _json(
        {
            "name": "x",
            "type": "service",
            "groups": {
                name: {"driver": "process", "command": ["true"], "depends_on": MISSPELLED_NAMES}
                for name in NAMES
            },
        }
    ),
    "checks of ports with like names": _job(
        ports={name: {} for name in NAMES[:40]},
        checks=[{"type": "tcp", "port": name} for name in MISSPELLED_NAMES[:16]],
    ),
    "services with like names": Payload(
        YAML,
        b"name: x\nservices:\n"
        + b"".join(
            b"  %s%04d: {extends: %sx%04d}\n" % (b"n" * 58, n, b"n" * 57, n) for n in range(3000)
        ),
    ),
    "dependencies on groups of another job": _job(
        depends_on=[f"other/{name}" for name in MISSPELLED_NAMES[:40]]
    ),
    "environment": _job(env={f"K{n}": "v" for n in range(200)}),
    "constraints": _job(placement=_constraints("!=", "{}x{}", 38)),
    "patterns": _job(placement=_constraints("matches", "(((a?){{9}}){{9}}){{7}}b{}x{}", 4)),
    "patterns of finding 2": _job(placement=_constraints("matches", "^([0-9a-f-]+)+!{}x{}$", 30)),
    "schedule that never comes": _json(
        {"name": "x", "type": "cron", "cron": {"schedule": "0 0 30 2 *"}, "groups": {"g": {}}}
    ),
    "largest count": _job(count=100_000),
}
