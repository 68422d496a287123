"""Applications, the resource names they own and the resource names they have been granted.

A name is written `KIND=VALUE`, such as `secret=smtp`, in the state, in the API and on the command
line. An application owns the name itself, even after the named object is removed. Another
application therefore cannot obtain a removed job's volumes, events and logs by picking the same
name.
"""

from __future__ import annotations

import enum
import re

import msgspec

from cube.model.security.privileges import ALLOW_WORDS, AS_USER, PROCESS_ALLOW_WORDS

APPS_MAX = 500
# separate limits for owned and for granted names; all names are stored in every snapshot
NAMES_PER_APP_MAX = 1_000
VALUE_CHARS_MAX = 300  # enough for a host name with a short path
APP_ACCEPTED = "up to 40 lower-case letters, digits and hyphens, and not cube or cube-…"
# Values of `allow=` that only applications need. Jobs outside an application can always use these
# features.
APP_ALLOW_WORDS = ("bridge", "labels", "priority", "process")
_APP = re.compile(r"[a-z0-9]([a-z0-9-]{0,38}[a-z0-9])?")
_PORT = re.compile(r"[1-9][0-9]{0,4}(/udp)?")
_SITE = re.compile(r"[^A-Z:/]+(/.*[^/])?")  # the normalized form in which a job's sites are named


class NameKind(enum.StrEnum):
    """The kind of resource in a `KIND=VALUE` name, such as `secret` in `secret=smtp`."""

    JOB = "job"
    SECRET = "secret"
    CONFIG = "config"
    VOLUME = "volume"
    NETWORK = "network"
    IMAGE = "image"
    SITE = "site"
    PORT = "port"
    REGISTRY = "registry"
    ALLOW = "allow"

    def of(self, value: str) -> str:
        """Return the `KIND=VALUE` name for this kind and the given value."""
        return f"{self.value}={value}"


# The grant for all images and registry logins that a node has.
NODE_IMAGES = NameKind.REGISTRY.of("local")
# The kinds of names that an application can own. The other kinds can only be granted.
OWNABLE = (
    NameKind.JOB,
    NameKind.SECRET,
    NameKind.CONFIG,
    NameKind.VOLUME,
    NameKind.NETWORK,
    NameKind.IMAGE,
)


class AppAction(enum.StrEnum):
    """A change to an application's grants (grant, revoke) or to its ownership (assign, release)."""

    GRANT = "grant"
    REVOKE = "revoke"
    ASSIGN = "assign"
    RELEASE = "release"


class ChangeApp(msgspec.Struct, frozen=True, tag="app"):
    """A command that grants or revokes the use of names, or assigns or releases their ownership."""

    app: str
    action: AppAction
    names: tuple[str, ...]


class App(msgspec.Struct, frozen=True):
    """The names that an application owns or has been granted.

    An application may change objects whose names it owns, but may only use objects whose names it
    was granted. All tuples are sorted. `claimed` lists the owned volumes that were claimed on first
    use instead of being assigned. A node may still have older data under such a name, and the
    cluster state has no record of that data.
    """

    owned: tuple[str, ...] = ()
    granted: tuple[str, ...] = ()
    claimed: tuple[str, ...] = ()

    def may_use(self, name: str) -> bool:
        """Return whether the application's jobs may use the name. A granted host includes its paths."""
        host = name.partition("/")[0] if name.startswith(NameKind.SITE.of("")) else name
        return name in self.owned or name in self.granted or host in self.granted


def owner_of(apps: dict[str, App], name: str) -> str:
    """Return the application that owns the name, or an empty string."""
    return next((app for app, record in apps.items() if name in record.owned), "")


def split_name(name: str) -> tuple[NameKind, str]:
    """Split a valid `KIND=VALUE` name into its kind and value."""
    kind, _, value = name.partition("=")
    return NameKind(kind), value


def is_app(app: str) -> bool:
    """Return True if this is a valid application name. The `cube-` prefix is for Cube's own jobs."""
    return _APP.fullmatch(app) is not None and app.partition("-")[0] != "cube"


def has_prefix(app: str, name: str) -> bool:
    """Return True if the value equals the application's name or starts with it plus a separator."""
    kind, value = split_name(name)
    # The names of Cube's own secrets, such as cert/HOST, contain a slash.
    separators = "_.-/" if kind is NameKind.IMAGE else "_.-"
    return value == app or value.startswith(tuple(app + separator for separator in separators))


def name_error(name: str, action: AppAction) -> str:
    """Return the reason why the name is invalid for this action, or an empty string."""
    kinds = OWNABLE if action in (AppAction.ASSIGN, AppAction.RELEASE) else tuple(NameKind)
    kind, _, value = name.partition("=")
    if kind not in kinds or not re.fullmatch(rf"[!-~]{{1,{VALUE_CHARS_MAX}}}", value):
        return f"write KIND=NAME, where KIND is one of {', '.join(kinds)}"
    allowed = sorted({*ALLOW_WORDS, *PROCESS_ALLOW_WORDS, *APP_ALLOW_WORDS} - {"volumes"})
    is_account = value.startswith(AS_USER) and value != AS_USER
    if kind == NameKind.ALLOW and value not in allowed and not is_account:
        return f"allow takes one of {', '.join(allowed)}, or {AS_USER}ACCOUNT"
    if kind == NameKind.PORT and not _is_port(value):
        return "write port=8080 or port=8080/udp, with a number up to 65535"
    if kind == NameKind.SITE and not _SITE.fullmatch(value):
        return "write site=shop.example.com or site=example.com/shop, with the host in lower case"
    if kind == NameKind.JOB and value.startswith("cube-"):
        return "jobs named cube-… belong to the cluster"
    return ""


def _is_port(value: str) -> bool:
    return _PORT.fullmatch(value) is not None and int(value.removesuffix("/udp")) <= 65_535
