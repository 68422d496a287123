"""API views of API tokens, join tokens and browser sign-in."""

import msgspec


class TokenView(msgspec.Struct, frozen=True, kw_only=True):
    """An API token without its secret. `expires_at` is null if the token never expires.

    `used_at` is the last use on any node, up to ten minutes too early, or null if none is known.
    """

    id: str
    role: str
    description: str
    created_at: str | None
    expires_at: str | None
    app: str = ""
    used_at: str | None = None


class TokenMade(msgspec.Struct, frozen=True, kw_only=True):
    """A newly created API token. This is the only response that includes the token's secret."""

    id: str
    token: str
    role: str
    description: str
    expires_at: str | None
    index: int

    def __repr__(self) -> str:
        return f"TokenMade({self.id})"


class TokenChanged(msgspec.Struct, frozen=True):
    id: str
    changed: bool
    index: int


class TokenRemoved(msgspec.Struct, frozen=True, kw_only=True):
    """A removed API token, with what to review and replace if it has leaked."""

    id: str
    changed: bool
    index: int
    stopping: tuple[str, ...] = ()  # its one-off commands that are being stopped
    versions: dict[str, tuple[int, ...]] = {}  # the versions that it deployed, by job
    # the names, by id, of those versions' cron runs and stopping tasks, which outlast a deployment
    lingering: dict[str, str] = {}
    written: tuple[str, ...] = ()  # the secrets, configs and images that it stored, as KIND=NAME
    secrets: tuple[str, ...] = ()  # the secrets that it could read
    jobs: tuple[str, ...] = ()  # the jobs whose variables and data it could read
    tokens: tuple[str, ...] = ()  # the API tokens that it created, which stay valid
    join_tokens: tuple[str, ...] = ()  # likewise
    is_operator: bool = False  # it could obtain the cluster's keys, and change the next two
    targets: tuple[str, ...] = ()  # the notification targets
    granted_apps: tuple[str, ...] = ()  # the applications with grants
    absent_nodes: tuple[str, ...] = ()  # nodes that learn of the removal only when they return


class JoinTokenView(msgspec.Struct, frozen=True, kw_only=True):
    """A join token without its secret.

    `status` is valid, expired or used_up. `uses` is null if any number of nodes may join. `used_by`
    lists the names of the nodes that used the token, oldest first. A node that is not in the
    cluster is listed by its id.
    """

    id: str
    status: str
    description: str
    created_at: str | None
    created_by: str
    expires_at: str | None
    uses: int | None
    used_by: tuple[str, ...]


class JoinTokenMade(msgspec.Struct, frozen=True, kw_only=True):
    """A newly created join token.

    This is the only response that includes the token's secret. `join` is this node's address, to be
    passed to `cube agent --join`. `needed` is false if nodes can join without a token.
    """

    id: str
    token: str
    join: str | None
    needed: bool
    expires_at: str | None
    uses: int | None
    index: int

    def __repr__(self) -> str:
        return f"JoinTokenMade({self.id})"


class SignInCode(msgspec.Struct, frozen=True):
    """A code that lets one browser sign in to the node that issued it.

    The code is valid for `expires_in` seconds. `code` is empty if the cluster does not require
    tokens.
    """

    code: str
    expires_in: float
    site: str = ""  # the dashboard's host name, if it has one; the code works there too


class SignedIn(msgspec.Struct, frozen=True):
    token: str

    def __repr__(self) -> str:
        return "SignedIn()"
