"""Find completions for a command line, including commands, options and names from the cluster.

The kind of name that an argument takes is derived from its metavar (JOB, NODE, TASK …), so new
commands get completion automatically. Lookups are fast and fail silently, because a shell prompt is
waiting.
"""

import contextlib
import json
import os
import re
import threading
from collections.abc import Callable, Sequence
from typing import Any

import click
import msgspec

from cube.cli.context import GLOBAL_NAMES, Settings
from cube.cli.root import COMMANDS, make_root
from cube.client.client import Client
from cube.client.contexts import Contexts

TIMEOUT_S = 0.3  # The timeout is short because the user is waiting at the prompt.
# environment variable that overrides the timeout (in seconds), for clusters with high latency
TIMEOUT_VARIABLE = "CUBE_COMPLETION_TIMEOUT"
# a longer candidate list is not useful, and the user can narrow it down by typing another letter
NAMES_MAX = 200

# Completion candidates, as (value, description) pairs.
Candidates = list[tuple[str, str]]


class Answer(msgspec.Struct, frozen=True):
    """The result of a completion query.

    `kind` is `names` for complete words, `open` if the word continues after the candidate, or
    `files` if the shell should complete local file names.
    """

    kind: str
    found: Candidates = []


class PartialCommand(msgspec.Struct):
    """A parsed command line, up to the word that is being typed. `given` holds the global options."""

    command: click.Command
    path: list[str]
    words: list[str] = []
    given: dict[str, str] = {}
    option: click.Option | None = None  # the option that is waiting for its value
    is_foreign: bool = False  # True after `--`, where the task's own command begins


def answer(words: Sequence[str], word: str) -> Answer:
    """Return the completions for `word`. `words` are the preceding words, without the program's name."""
    typed = _read(words)
    if typed is None:
        return Answer("names")
    if typed.option is None and word.startswith("-") and not typed.is_foreign:
        name, equals, begun = word.partition("=")
        typed.option = _option(typed.command, name) if equals else None
        if typed.option is None:
            return _matching(word, Answer("names", _options(typed.command)))
        inner = _matching(begun, _values(typed, begun))
        return Answer(inner.kind, [(f"{name}={value}", text) for value, text in inner.found])
    return _matching(word, _values(typed, word))


def _matching(word: str, found: Answer) -> Answer:
    """Keep the candidates that start with `word`, dropping any that contain control characters."""
    return Answer(
        found.kind,
        [
            (value, " ".join(text.split()))
            for value, text in found.found
            if value.startswith(word) and value.isprintable()
        ],
    )


def _read(words: Sequence[str]) -> PartialCommand | None:
    """Parse the words typed so far. Return None if they name an unknown command."""
    root = make_root()
    typed = PartialCommand(root, [])
    ctx = click.Context(root, info_name="cube")
    for number, word in enumerate(words):
        if typed.option is not None:
            if typed.option.name in GLOBAL_NAMES:
                typed.given[str(typed.option.name)] = word
            typed.option = None
        elif word == "--":
            typed.is_foreign = True
        elif word.startswith("-") and not typed.is_foreign:
            name, equals, value = word.partition("=")
            option = _option(typed.command, name)
            if option is not None and equals and option.name in GLOBAL_NAMES:
                typed.given[str(option.name)] = value
            elif option is not None and not equals and not option.is_flag:
                typed.option = option
        elif isinstance(typed.command, click.Group) and not typed.is_foreign:
            below = typed.command.get_command(ctx, word)
            if below is not None:
                typed.command = below
                typed.path.append(word)
            elif (number, word) != (0, "help"):
                return None
        else:
            typed.words.append(word)
    return typed


def _option(command: click.Command, name: str) -> click.Option | None:
    for parameter in command.params:
        if isinstance(parameter, click.Option) and name in parameter.opts:
            return parameter
    return None


def _options(command: click.Command) -> Candidates:
    """Return a command's visible options by their long names, with their help texts."""
    known = [item for item in command.params if isinstance(item, click.Option) and not item.hidden]
    names = [(name, item.help or "") for item in known for name in item.opts]
    return [(name, text) for name, text in names if name.startswith("--")] + [("--help", "")]


def _values(typed: PartialCommand, word: str) -> Answer:
    if typed.option is not None:
        return _complete_parameter(typed, typed.option, word)
    if typed.is_foreign:
        return Answer("files")
    if isinstance(typed.command, click.Group):
        return Answer("names", _commands(typed.command))
    arguments = [item for item in typed.command.params if isinstance(item, click.Argument)]
    at = min(len(typed.words), len(arguments) - 1)
    if at < 0 or (len(typed.words) > at and arguments[at].nargs == 1):
        return Answer("names")
    return _complete_parameter(typed, arguments[at], word)


def _commands(group: click.Group) -> Candidates:
    ctx = click.Context(group)
    if group.name == "cube":
        return [(name, entry.summary) for name, entry in COMMANDS.items()]
    found = [(name, group.get_command(ctx, name)) for name in group.list_commands(ctx)]
    return [(name, item.get_short_help_str(80)) for name, item in found if item is not None]


# Completion of names fetched from the cluster


def _complete_parameter(typed: PartialCommand, parameter: click.Parameter, word: str) -> Answer:
    """Return the candidates for a parameter, based on its metavar."""
    if isinstance(parameter.type, click.Choice):
        return Answer("names", [(str(item), "") for item in parameter.type.choices])
    if parameter.name in ("context", "node"):
        kinds = {str(parameter.name).upper()}
    else:
        kinds = set(re.findall("[A-Z]+", (parameter.metavar or str(parameter.name)).upper()))
    if typed.path == ["plan"] and isinstance(parameter, click.Argument):
        if typed.words:
            kinds = {"NODE"}
        elif word and ("drain".startswith(word) or "lose".startswith(word)):
            return Answer("names", [("drain", ""), ("lose", "")])
    if "PATH" in kinds:  # used by `cube cp`
        found = (
            [] if ":" in word else _query_with_timeout(typed, lambda client: _tasks(client, word))
        )
        matches = [(f"{name}:", text) for name, text in found if name.startswith(word)]
        return Answer("open", matches) if matches else Answer("files")
    if kinds & {"FILE", "LOCAL", "DIR"}:
        return Answer("files")
    if "CONTEXT" in kinds or typed.path[:1] == ["context"]:
        return Answer("names", [(name, "") for name in Contexts(os.environ).names()])
    if {"GROUP", "N"} <= kinds:
        return Answer("open", _query_with_timeout(typed, lambda client: _counts(client, word)))
    return Answer(
        "names", _query_with_timeout(typed, lambda client: _names(client, kinds, typed, word))
    )


def _names(client: Client, kinds: set[str], typed: PartialCommand, word: str) -> Candidates:
    noun = typed.path[0] if typed.path else ""
    if "TASK" in kinds and ("." in word or "JOB" not in kinds):
        return _tasks(client, word)
    if "GROUP" in kinds and "/" in word:
        return [
            (f"{job}/{group}", "") for job, groups, _ in _jobs(client, word) for group in groups
        ]
    if "JOB" in kinds and not ("ID" in kinds and "." in word):
        return [(job, text) for job, _, text in _jobs(client, word)]
    if "VERSION" in kinds and typed.words:
        found = _items(client, f"/v1/jobs/{typed.words[0]}/versions")
        return [(str(item["version"]), str(item["actor"])) for item in found]
    if "NODE" in kinds:
        return [(item["name"], item["status"]) for item in _items(client, "/v1/nodes")]
    if "VOLUME" in kinds:
        return [(item["name"], str(item["node_name"])) for item in _items(client, "/v1/volumes")]
    if noun == "image":
        images = _items(client, "/v1/images")
        return [(f"{item['repository']}:{tag}", "") for item in images for tag in item["tags"]]
    if noun == "cluster":
        return [
            (item["id"], item["description"]) for item in _items(client, "/v1/cluster/join-tokens")
        ]
    if noun in ("token", "deployment"):
        return [(item["id"], "") for item in _items(client, f"/v1/{noun}s")]
    if noun in ("secret", "config", "service"):
        return [(item["name"], "") for item in _items(client, f"/v1/{noun}s")]
    return []


def _jobs(client: Client, word: str) -> list[tuple[str, list[str], str]]:
    """Return the name, groups and description of each job that matches `word`."""
    found = _items(client, "/v1/jobs", prefix=word.partition("/")[0])
    return [
        (item["name"], sorted(item["groups"]), f"{item['type']}, {item['status']}")
        for item in found
    ]


def _counts(client: Client, word: str) -> Candidates:
    """Return completion candidates of the form `shop/web=` for `cube scale`."""
    found = []
    for job, groups, _ in _jobs(client, word.partition("=")[0]):
        found += [(f"{job}/{group}=", "") for group in groups]
    return found


def _tasks(client: Client, word: str) -> Candidates:
    job, dot, _ = word.partition(".")
    found = _items(client, "/v1/tasks", job=job if dot else "")
    return [
        (item["name"], f"{item['state']} on {item['node_name'] or 'no node'}")
        for item in found
        if item["desired"] == "run" and item["node_id"] is not None
    ]


def _items(client: Client, path: str, **query: str) -> list[dict[str, Any]]:
    """Return the items on the first page of a paginated API response."""
    if not path.endswith("/versions"):
        query["limit"] = str(NAMES_MAX)
    found: list[dict[str, Any]] = json.loads(client.read_raw(path, **query))["items"]
    return found


def _query_with_timeout(
    typed: PartialCommand, source: Callable[[Client], Candidates]
) -> Candidates:
    """Query the cluster on a daemon thread, and return the candidates that arrive before the timeout."""
    candidates: Candidates = []

    def query_cluster() -> None:
        with contextlib.suppress(Exception):
            settings = Settings()
            given = {name: value for name, value in typed.given.items() if value != "-"}
            settings.take(**given)
            with settings.another_client() as client:
                candidates.extend(source(client))

    thread = threading.Thread(target=query_cluster, daemon=True)
    thread.start()
    thread.join(float(os.environ.get(TIMEOUT_VARIABLE) or TIMEOUT_S))
    return list(dict(candidates).items())  # remove duplicate names
