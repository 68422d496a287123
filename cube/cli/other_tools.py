"""Suggest Cube equivalents for commands and options that users know from other tools.

The functions in this module are pure. The suggestion tables are consulted only for unknown
commands, so an entry has no effect if Cube later gains a real command with the same name.
"""

import difflib
import shlex
from collections.abc import Iterable, Mapping, Sequence

# Maps commands from other tools to Cube commands. A trailing placeholder (JOB, NODE, FILE …) is
# replaced by the user's next argument, if there is one.
EQUIVALENT_COMMANDS: Mapping[str, str] = {
    "add": "run FILE",
    "apply": "run FILE",
    "attach": "logs -f TASK",
    "backup": "volume backup VOLUME",
    "build": "run --build FILE",
    "cat": "logs JOB",
    "console": "exec TASK",
    "containers": "ps",
    "create": "run FILE",
    "delete": "rm JOB",
    "deploy": "run FILE",
    "deployments": "deployment ls",
    "describe": "status JOB",
    "destroy": "rm JOB",
    "diff": "plan FILE",
    "down": "rm JOB",
    "edit": "update JOB",
    "explain": "why JOB",
    "expose": "service ls JOB",
    "gc": "node gc",
    "health": "status",
    "history": "job versions JOB",
    "images": "image ls",
    "info": "status",
    "inspect": "status JOB",
    "jobs": "job ls",
    "join": "cluster join-token",
    "leave": "node drain NODE",
    "kill": "stop JOB",
    "list": "ps",
    "log": "logs JOB",
    "ls": "ps",
    "machine": "node ls",
    "monitor": "top",
    "networks": "service ls",
    "nodes": "node ls",
    "port": "service ls JOB",
    "ports": "service ls JOB",
    "push": "image push NAME",
    "pods": "ps",
    "prune": "node gc",
    "redeploy": "restart JOB",
    "reload": "restart JOB",
    "remove": "rm JOB",
    "resize": "scale JOB=N",
    "restore": "volume restore VOLUME",
    "revert": "rollback JOB",
    "rmi": "image rm IMAGE",
    "secrets": "secret ls",
    "server": "agent",
    "services": "service ls",
    "set": "update JOB",
    "sh": "exec TASK",
    "shell": "exec TASK",
    "show": "status JOB",
    "ssh": "exec TASK",
    "stack": "job ls",
    "stats": "top",
    "submit": "run FILE",
    "swarm": "cluster join-token",
    "tail": "logs -f JOB",
    "tasks": "ps",
    "terminate": "stop JOB",
    "tokens": "token ls",
    "undo": "rollback JOB",
    "uninstall": "rm JOB",
    "up": "run FILE",
    "user": "token ls",
    "users": "token ls",
    "validate": "job validate FILE",
    "volumes": "volume ls",
    "watch": "events -f",
    "workloads": "ps",
}
# Commands that mean the same in Docker Compose and in Cube, unlike `run` and `config`.
_AS_IN_COMPOSE = frozenset({"exec", "logs", "ps", "restart", "stop", "top"})
# kubectl puts the verb first: `get nodes`, `delete job shop`, `describe node n2`.
_NOUNS: Mapping[str, str] = {
    "deploy": "deployment",
    "deployments": "deployment",
    "images": "image",
    "jobs": "job",
    "no": "node",
    "nodes": "node",
    "po": "task",
    "pod": "task",
    "pods": "task",
    "secrets": "secret",
    "services": "service",
    "svc": "service",
    "tasks": "task",
    "volumes": "volume",
    "configs": "config",
    "tokens": "token",
    "users": "token",
    "user": "token",
}
_VERBS_FIRST = frozenset({"create", "delete", "describe", "edit", "get", "inspect", "list", "ls"})
# Cube's equivalents of other tools' subcommands. The first equivalent that exists in the command
# group is suggested.
_VERBS: Mapping[str, tuple[str, ...]] = {
    "add": ("create", "set"),
    "create": ("set", "create"),
    "delete": ("rm",),
    "describe": ("show",),
    "destroy": ("rm",),
    "get": ("show", "ls"),
    "info": ("show",),
    "inspect": ("show",),
    "list": ("ls",),
    "mv": ("move",),
    "new": ("create", "init"),
    "remove": ("rm",),
    "status": ("show", "ls"),
    "update": ("set",),
}
_READ_VERBS: Mapping[str, str] = {
    "describe": "show",
    "get": "show",
    "info": "show",
    "inspect": "show",
    "list": "ls",
    "ls": "ls",
}
# Top-level commands to suggest when the user types a subcommand that does not exist or is intended
# for scripts.
_TOP_LEVEL_EQUIVALENTS: Mapping[tuple[str, str], str] = {
    ("job", "show"): "status",
    ("task", "ls"): "ps",
}
# Cube's equivalents of other tools' options. The first equivalent that the command supports is
# suggested.
OPTIONS: Mapping[str, tuple[str, ...]] = {
    "-A": ("--all",),
    "-d": ("--detach",),
    "-i": ("",),
    "-it": ("",),
    "-n": ("--tail", "--name", "--node", "--count"),
    "-q": ("-o name",),
    "-t": ("--timeout",),
    "-v": ("-o wide",),
    "-w": ("--follow", "-o wide"),
    "-y": ("--yes", ""),
    "--background": ("--detach",),
    "--cpus": ("--cpu",),
    "--force": ("--yes", ""),
    "--format": ("-o json",),
    "--host": ("--addr",),
    "--json": ("-o json",),
    "--lines": ("--tail",),
    "--no-trunc": ("-o wide",),
    "--no-wait": ("--detach",),
    "--quiet": ("-o name",),
    "--replicas": ("--count",),
    "--server": ("--addr",),
    "--verbose": ("-o wide",),
    "--watch": ("--follow",),
    "--wide": ("-o wide",),
    "--yes": ("",),
}
# minimum similarity for recognizing a typo such as `stauts` (for `status`)
_SIMILARITY_CUTOFF = 0.7

Tree = Mapping[str, Sequence[str]]  # maps each command to its subcommands, if any


def suggest(words: Sequence[str], tree: Tree, run_here: str = "") -> str:
    """Return a suggested command line, or "" if there is none.

    The first item of `words` is an unknown command. `run_here` is the command that runs the
    current directory's compose files, if it has any.
    """
    word = words[0].lower()
    rest = _without_tokens(words[1:])
    if word in ("compose", "docker-compose"):
        return _suggest_for_compose(rest, tree, run_here)
    if word == "docker" and rest[:1] == ["compose"]:
        return _suggest_for_compose(rest[1:], tree, run_here)
    if word in _VERBS_FIRST and rest:
        group_name = _NOUNS.get(rest[0].lower(), rest[0].lower())
        if tree.get(group_name) and (
            found := suggest_subcommand(group_name, [word, *rest[1:]], tree)
        ):
            return found
    noun = _NOUNS.get(word, "")  # Handle input such as `nodes drain n2` or `user ls`.
    if noun and rest and (found := suggest_subcommand(noun, rest, tree)):
        return found
    near = difflib.get_close_matches(word, tree, n=1, cutoff=_SIMILARITY_CUTOFF)
    equivalents = {
        name: command for name, command in EQUIVALENT_COMMANDS.items() if command.split()[0] in tree
    }
    if word in equivalents:
        return _fill_placeholder(equivalents[word], rest, run_here)
    owners = [name for name, verbs in tree.items() if word in verbs]
    if len(owners) == 1 or (owners and not near):
        return _joined(owners[0], word, *rest)
    if near:
        return _joined(near[0], *rest)
    known = difflib.get_close_matches(word, equivalents, n=1, cutoff=_SIMILARITY_CUTOFF)
    return _fill_placeholder(equivalents[known[0]], rest, run_here) if known else ""


def _suggest_for_compose(words: Sequence[str], tree: Tree, run_here: str) -> str:
    """Return the equivalent of `docker compose WORDS`, or else the command that runs a file."""
    if words and words[0] in _AS_IN_COMPOSE:
        return _joined(*words)
    if words and words[0] in EQUIVALENT_COMMANDS:
        return suggest(words, tree, run_here)
    return run_here or "cube run FILE"


def suggest_subcommand(noun: str, words: Sequence[str], tree: Tree) -> str:
    """Suggest a command line for an unknown subcommand of `cube NOUN`, or return ""."""
    word = words[0].lower()
    rest = _without_tokens(words[1:])
    verbs = tree[noun]
    if noun == "secret":
        rest = rest[:1]  # Keep only the secret's name, so that its value is never echoed.
    if word in _READ_VERBS and not rest:
        word = "list"
    if (noun, _READ_VERBS.get(word, "")) in _TOP_LEVEL_EQUIVALENTS:
        return _joined(_TOP_LEVEL_EQUIVALENTS[noun, _READ_VERBS[word]], *rest)
    for verb in (word, *_VERBS.get(word, ())):
        if verb in verbs:
            return _joined(noun, verb, *rest)
    if near := difflib.get_close_matches(word, verbs, n=1, cutoff=_SIMILARITY_CUTOFF):
        return _joined(noun, near[0], *rest)
    # Handle input such as `job stop shop` or `task logs shop.web.0`.
    if noun in ("job", "task", "service", "deployment", "image"):
        if word in tree:
            return _joined(word, *rest)
        if word in EQUIVALENT_COMMANDS:
            return _fill_placeholder(EQUIVALENT_COMMANDS[word], rest)
    return ""


def suggest_option(name: str, known: Iterable[str]) -> str | None:
    """Return Cube's equivalent of an unknown option.

    Return "" if the option is unnecessary, or None if there is no known equivalent.
    """
    options = {*known, "-o"}
    for found in OPTIONS.get(name, ()):
        if not found or found.split()[0] in options:
            return found
    return None


def _without_tokens(words: Sequence[str]) -> list[str]:
    """Remove tokens from the arguments, because the suggestion may end up in a log."""
    kept: list[str] = []
    rest = iter(words)
    for word in rest:
        if word in ("--token", "--join-token"):
            next(rest, None)
        elif word != "--" and not word.startswith(("--token=", "--join-token=")):
            kept.append(word)
    return kept


def _fill_placeholder(command: str, rest: Sequence[str], run_here: str = "") -> str:
    """Replace a command's trailing placeholder, such as JOB, with the user's first argument."""
    words = command.split()
    if not words[-1].isupper():
        return _joined(*words)
    plain = [word for word in rest if not word.startswith("-")]
    if run_here and words == ["run", "FILE"] and not plain:
        return run_here
    return _joined(*words[:-1], plain[0] if plain else words[-1])


def _joined(*words: str) -> str:
    return "cube " + shlex.join(words)
