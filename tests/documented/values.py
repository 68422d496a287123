"""Validate TOML, YAML and JSON examples: complete or partial job, config and compose files."""

import json
import re
import tomllib
from typing import Any

import msgspec
import yaml

from cube.compose.assemble import ComposeFile
from cube.compose.project import Composed, parse_project
from cube.compose.surroundings import LocalFile, LocalFiles, ProjectInputs
from cube.config import build
from cube.config.load import SECTIONS
from cube.jobfile.read import parse_tree
from cube.model.errors import BadConfig
from tests.documented.pages import Block

JOB_KEYS = frozenset({"name", "type", "priority", "meta", "cron", "groups", "volumes", "external"})
CONFIG_KEYS = frozenset(path.partition(".")[0] for path in SECTIONS)
LANGUAGES = ("toml", "yaml", "yml", "json")
# These errors are ignored in a partial example, because the rest of the file would supply the
# missing parts.
_FRAGMENT_ERRORS = (
    "is required", "at least one is required", "at least one group is required",
    "the job has no group named", "job x has no group", "the group has no port named",
    "requires a tcp port",
)  # fmt: skip


def problem_of(block: Block) -> str:
    """Return a description of the block's errors, or "" if it is valid."""
    try:
        if block.language == "toml":
            return _toml(tomllib.loads(block.text))
        if block.language == "json":
            # Accept a single value or one value per line.
            decoder, rest = json.JSONDecoder(), block.text.strip()
            while rest:
                rest = rest[decoder.raw_decode(rest)[1] :].lstrip()
            return ""
        tree = yaml.safe_load(block.text)
        return _compose(block) if isinstance(tree, dict) and "services" in tree else ""
    except (tomllib.TOMLDecodeError, json.JSONDecodeError, yaml.YAMLError) as error:
        return f"is not {block.language.upper()}: {error}"


def _toml(tree: dict[str, Any]) -> str:
    keys = set(tree)
    if keys <= CONFIG_KEYS:
        try:
            build(tree, {}, {})
        except BadConfig as invalid:
            return "; ".join(map(str, invalid.errors))
        return ""
    if not keys <= JOB_KEYS:
        unknown = ", ".join(sorted(keys - JOB_KEYS - CONFIG_KEYS))
        return (
            f"is neither of a job file nor of an agent's configuration ({unknown}): "
            "write the whole table, such as [groups.web]"
        )
    is_whole = {"name", "type", "groups"} <= keys
    whole = {"name": "x", "type": "cron" if "cron" in tree else "service", **tree}
    if not is_whole:
        whole["groups"] = {
            name: _completed(group) for name, group in (tree.get("groups") or {"x": {}}).items()
        }
    try:
        parse_tree(whole)
    except BadConfig as invalid:
        errors = [
            str(error)
            for error in invalid.errors
            if is_whole or not error.problem.startswith(_FRAGMENT_ERRORS)
        ]
        return "; ".join(errors)
    return ""


def _completed(group: Any) -> Any:
    """Add a placeholder image to a partial task group that does not specify what to run."""
    if not isinstance(group, dict) or "image" in group or group.get("driver") == "process":
        return group
    return {"image": "x", **group}


def _compose(block: Block) -> str:
    """Return the errors in a compose file, assuming that the files it references exist."""
    file = ComposeFile(block.text.encode(), "compose.yaml", "compose.yaml")
    # A secret may come from a variable.
    variables = dict.fromkeys(re.findall(r"\{environment: (\w+)\}", block.text), "x")
    surroundings = ProjectInputs(directory="/x", home="/x", project="x", variables=variables)
    try:
        while not isinstance(found := parse_project((file,), surroundings), Composed):
            surroundings = msgspec.structs.replace(
                surroundings,
                files={**surroundings.files, **dict.fromkeys(found.paths, b"X=1")},
                mounted={
                    **surroundings.mounted,
                    **dict.fromkeys(found.mounted, LocalFiles({"": LocalFile(b"x")})),
                },
            )
    except BadConfig as invalid:
        return "; ".join(map(str, invalid.errors))
    return ""
