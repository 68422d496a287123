"""Tokens: of people and programs, and of hosts that join."""

from __future__ import annotations

import msgspec


class TokenView(msgspec.Struct, frozen=True, kw_only=True):
    """An API token without its secret. `expires_at` None: never."""

    id: str
    role: str
    description: str
    created_at: str | None
    expires_at: str | None
    app: str = ""


class TokenMade(msgspec.Struct, frozen=True, kw_only=True):
    """The only answer that has the token itself."""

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


class JoinTokenView(msgspec.Struct, frozen=True, kw_only=True):
    """A join token without its secret. `status`: valid | expired | used_up. `uses` None: for any number
    of nodes; `used_by`: their names, or ids of those that are not there; the newest last."""

    id: str
    status: str
    description: str
    created_at: str | None
    created_by: str
    expires_at: str | None
    uses: int | None
    used_by: tuple[str, ...]


class JoinTokenMade(msgspec.Struct, frozen=True, kw_only=True):
    """The only answer that has the token itself. `join`: this node's address, for `cube agent --join`.
    `needed` False: anyone may join."""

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
    """Signs one browser in, at the node that answered, within `expires_in` seconds. `code` empty: nobody is
    asked for a token."""

    code: str
    expires_in: float


class SignedIn(msgspec.Struct, frozen=True):
    token: str

    def __repr__(self) -> str:
        return "SignedIn()"
