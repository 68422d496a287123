"""Applications, the resource names they own and the resource names they have been granted.

A name is written `KIND=VALUE`, such as `secret=smtp`, in the state, in the API and on the command
line. An application owns the name itself, even after the named object is removed. Another
application therefore cannot obtain a removed job's volumes, events and logs by picking the same
name.
"""

import enum
import re

import msgspec

from cube.model.security.privileges import ALLOW_WORDS, AS_USER, PROCESS_ALLOW_WORDS

APPS_MAX = 500
# This limit applies separately to owned names and to granted names. It is needed because every
# snapshot stores all names.
NAMES_PER_APP_MAX = 1_000
VALUE_CHARS_MAX = 300  # long enough for a host name with a short path
APP_ACCEPTED = "up to 40 lower-case letters, digits and hyphens, and not cube or cube-…"
# Values of `allow=` for features that require a grant only within an application. Jobs outside an
# application can always use these features.
APP_ALLOW_WORDS = ("bridge", "labels", "priority", "process", "realtime")
_APP = re.compile(r"[a-z0-9]([a-z0-9-]{0,38}[a-z0-9])?")
_PORT = re.compile(r"[1-9][0-9]{0,4}(-[1-9][0-9]{0,4})?(/udp)?")
_SITE = re.compile(r"[^A-Z:/]+(/.*[^/])?")  # matches a site name in normalized form
_PREVIEWS = re.compile(r"[a-z0-9][a-z0-9-]*-\*(\.[a-z0-9]([a-z0-9-]*[a-z0-9])?)+")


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
    PREVIEWS = "previews"

    def of(self, value: str) -> str:
        """Return the `KIND=VALUE` name for this kind and the given value."""
        return f"{self.value}={value}"


# The grant that allows an application to use all of a node's images and registry logins.
NODE_IMAGES = NameKind.REGISTRY.of("local")
# The grant for `host = "any"`, over TCP and UDP.
ANY_PORTS = NameKind.PORT.of("any")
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
    """The resource names that an application owns or has been granted.

    An application may modify an object if it owns the object's name. If it was only granted the
    name, it may use the object but not modify it. All tuples are sorted.

    `claimed` lists the owned volumes that were claimed on first use instead of being assigned. A
    node may still have older data under such a name, and the cluster state has no record of that
    data. `since` holds the log index at which each name was claimed on first use, because earlier
    events with that name concern another owner's object.

    `inherited` lists the owned volumes that were in use before they were assigned. Their backups
    are not tagged with the application, so that earlier backups can still be restored.
    """

    owned: tuple[str, ...] = ()
    granted: tuple[str, ...] = ()
    claimed: tuple[str, ...] = ()
    since: dict[str, int] = {}
    inherited: tuple[str, ...] = ()

    @property
    def previews(self) -> list[str]:
        """Return the patterns that the sites of previews must match, such as `pr-*.example.com`.

        If there are any, the application's jobs are previews (see cube.model.previews), and its
        token may delete the volumes that it has created.
        """
        prefix = NameKind.PREVIEWS.of("")
        return [name.removeprefix(prefix) for name in self.granted if name.startswith(prefix)]

    def is_disposable(self, volume: str) -> bool:
        """Return True if the volume was created for one of the application's previews."""
        return bool(self.previews) and NameKind.VOLUME.of(volume) in self.claimed

    def may_use(self, name: str) -> bool:
        """Return True if the application's jobs may use the resource name.

        A grant for a host name also covers all paths on that host.
        """
        if name in self.owned or name in self.granted:
            return True
        kind, _, value = name.partition("=")
        host = value.partition("/")[0]
        return kind == NameKind.SITE and (
            NameKind.SITE.of(host) in self.granted or self.is_preview_site(host)
        )

    def is_preview_site(self, host: str) -> bool:
        return any(_matches(pattern, host) for pattern in self.previews)


def _matches(pattern: str, host: str) -> bool:
    prefix, _, domain = pattern.partition("*.")
    label, _, parent = host.partition(".")
    return label.startswith(prefix) and parent == domain


def owner_of(apps: dict[str, App], name: str) -> str:
    """Return the application that owns the name, or an empty string."""
    return next((app for app, record in apps.items() if name in record.owned), "")


def owners(apps: dict[str, App]) -> dict[str, str]:
    """Map each owned name to its application. For many names, this is faster than owner_of()."""
    return {name: app for app, record in apps.items() for name in record.owned}


def split_name(name: str) -> tuple[NameKind, str]:
    """Split a valid `KIND=VALUE` name into its kind and value."""
    kind, _, value = name.partition("=")
    return NameKind(kind), value


def is_app(app: str) -> bool:
    """Return True if the string is a valid application name.

    The `cube-` prefix is reserved for Cube's own jobs.
    """
    return _APP.fullmatch(app) is not None and app.partition("-")[0] != "cube"


def has_prefix(app: str, name: str) -> bool:
    """Return True if the value in a `KIND=VALUE` name is prefixed with the application's name.

    The value must either equal the application's name or start with that name followed by a
    separator.
    """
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
        return f"allow must be one of {', '.join(allowed)}, or {AS_USER}ACCOUNT"
    if kind == NameKind.PORT and name != ANY_PORTS and not _is_port(value):
        return "write port=8080 or port=8080/udp, with a number up to 65535"
    if kind == NameKind.SITE and not _SITE.fullmatch(value):
        return "write site=shop.example.com or site=example.com/shop, with the host in lower case"
    if kind == NameKind.PREVIEWS and not _PREVIEWS.fullmatch(value):
        return "write previews=shop-pr-*.example.com, in lower case"
    if kind == NameKind.JOB and value.startswith("cube-"):
        return "jobs named cube-… belong to the cluster"
    return ""


def _is_port(value: str) -> bool:
    if _PORT.fullmatch(value) is None:
        return False
    first, _, last = value.removesuffix("/udp").partition("-")
    return int(first) < int(last) <= 65_535 if last else int(first) <= 65_535
