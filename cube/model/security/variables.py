"""Choose the values of variables that are hidden in messages about a task.

Messages are stored in the log, and reach viewers and notifications. Hiding every value would garble
them, so ordinary values such as `1`, `true` or `production` stay, unless the variable is named like
a password.
"""

import re
from collections.abc import Iterable, Iterator, Sequence

from cube.model.derived import once_per_object
from cube.model.job import GroupSpec, Hook, JobSpec
from cube.model.security.redaction import VALUE_CHARS_MIN

_PASSWORD_NAME = re.compile(
    r"(pass(word|wd|phrase)?|pwd?|secret|token|key|(\b|_)pin|auth|salt|credentials?)\d*$",
    re.IGNORECASE,
)
_SWITCHES = frozenset(("true", "false", "none", "null"))
# anything very short, a word, a number with its unit, an IP address, or a path of words
_ORDINARY = re.compile(
    r".{0,5}|[A-Za-z][a-z]{1,10}|[A-Z]{1,11}|\d{1,9}[A-Za-z]{0,3}|\d+(\.\d+)+(:\d+)?"
    r"|(/[a-z_.-]{1,24}\d{0,2})+/?"
)
_PASSWORD_IN_URL = re.compile(r"://[^/@\s:]*:([^/@\s]+)@")


def may_be_password(name: str, value: str) -> bool:
    """Return True if a variable's value should be hidden in messages."""
    if len(value) < VALUE_CHARS_MIN or value.lower() in _SWITCHES:
        return False
    return bool(_PASSWORD_NAME.search(name)) or not _ORDINARY.fullmatch(value)


def embedded_values(spec: JobSpec, values: Iterable[str]) -> tuple[str, ...]:
    """Return the values that a task gets, but not as the whole value of an environment variable.

    Nodes cannot recognise these by themselves, so they belong in JobSpec.confidential.
    """
    wanted = set(values)
    found = set[str]()
    for group in spec.groups.values() if wanted else ():
        text = "\0".join(_texts(group))
        whole = {value for _, value in variables_of(group)}
        found.update(value for value in wanted - whole if value in text)
    return tuple(sorted(found))


def misplaced_arguments(argv: Sequence[str]) -> list[str]:
    """Return what follows the program in a first word such as `mysql -pPASSWORD` or `NAME=VALUE`.

    No such program exists, and the error that says so quotes the whole word.
    """
    rests = re.split(r"[\s=]", argv[0], maxsplit=1)[1:] if argv else []
    return [rest for rest in rests if may_be_password(argv[0].partition("=")[0], rest)]


@once_per_object
def confidential_values(spec: JobSpec) -> dict[str, frozenset[str]]:
    """Return the values to hide in messages about each group's tasks."""
    return {name: _of_group(spec, name, group) for name, group in spec.groups.items()}


def _of_group(spec: JobSpec, name: str, group: GroupSpec) -> frozenset[str]:
    values = {*spec.confidential, *_PASSWORD_IN_URL.findall(" ".join(_texts(group)))}
    values.update(value for key, value in variables_of(group) if may_be_password(key, value))
    others = [one.command for one in group.checks] + [one.command for one in _hooks(group)]
    for argv in (group.entrypoint, group.command, *others):
        values.update(misplaced_arguments(argv))
    # A gap in a name that everyone can see, such as `(hidden):17`, would reveal the value.
    mounts = (text for mount in group.mounts for text in (mount.source, mount.target))
    public = "\0".join((spec.name, name, group.image, *mounts))
    return frozenset(value for value in values if value not in public)


def _hooks(group: GroupSpec) -> tuple[Hook, ...]:
    return *group.docker.post_start, *group.docker.pre_stop


def variables_of(group: GroupSpec) -> Iterator[tuple[str, str]]:
    """Yield the names and values of the plain variables of the group and its hooks."""
    yield from ((key, value) for key, value in group.env.items() if isinstance(value, str))
    yield from (item for hook in _hooks(group) for item in hook.env.items())


def _texts(group: GroupSpec) -> Iterator[str]:
    """Yield the commands and variables that the group's tasks are given."""
    yield " ".join((*group.entrypoint, *group.command))
    yield from (" ".join(hook.command) for hook in _hooks(group))
    yield from (" ".join((*check.command, check.path)) for check in group.checks)
    yield from (value for _, value in variables_of(group))
