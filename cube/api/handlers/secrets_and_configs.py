"""Handlers for /v1/secrets and /v1/configs.

Secret values are write-only. They never appear in a response or an error, and the idempotency
record holds only a fingerprint.
"""

import msgspec
from aiohttp import web

from cube.api import query
from cube.api.bodies import check_media_type, decode_json, read_body, read_empty_body
from cube.api.call import JSON, Answer, Call, Reply, named
from cube.api.errors import Problem, invalid
from cube.api.handlers.jobs import logins
from cube.api.render import rfc3339
from cube.data.deploys.database_accounts import account_changes
from cube.model.cluster import ClusterState
from cube.model.commands import RemoveStored, StoreVersion
from cube.model.errors import BadPacket
from cube.model.outcome import Done, StoredAccepted
from cube.model.proxy_trust import is_operator
from cube.model.storage.repository import secret_error
from cube.model.storage.stored_values import (
    NAME_ACCEPTED,
    Stored,
    StoredKind,
    StoredRef,
    is_name,
    is_reserved,
)
from cube.model.views.answers import Page
from cube.model.views.stored import (
    SecretCompared,
    StoredChanged,
    StoredRemoved,
    StoredVersionView,
    StoredView,
)

BYTES = "application/octet-stream"


class ValueBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A value given either as text in `value` or as Base64 in `data`, but not both."""

    value: str | None = None
    data: bytes | None = None

    def __repr__(self) -> str:
        return "ValueBody()"


class NamedBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    name: str
    value: str | None = None
    data: bytes | None = None

    def __repr__(self) -> str:
        return f"NamedBody({self.name!r})"


BODY: dict[str, object] = {JSON: ValueBody, BYTES: bytes}


def list_all(kind: StoredKind) -> Answer:
    async def answer(call: Call) -> Reply[Page[StoredView]]:
        found = [value for value in call.state.stored.values() if value.kind is kind]
        page, following = query.sorted_page(found, lambda value: value.name, call.query)
        users = _users(call.state)
        views = tuple(_view(value, users) for value in page)
        return call.json(Page(views, following, call.state.index))

    return named(answer, f"list_{kind.value}s", f"List {kind.value}s, without their values.")


def show(kind: StoredKind) -> Answer:
    async def answer(call: Call) -> Reply[StoredView]:
        return call.json(_view(_find(call, kind), _users(call.state)))

    return named(answer, f"show_{kind.value}", f"Show a {kind.value}, without its value.")


async def show_config_value(call: Call) -> web.StreamResponse:
    """Return a config's value exactly as it was stored."""
    stored = _find(call, StoredKind.CONFIG)
    if stored.is_confidential and call.is_viewer:
        raise Problem(
            "forbidden",
            f"{stored.ref} contains the value of a variable, which viewers cannot read",
            hint="use a deployer's token",
        )
    number = query.integer(call.query, "version", 0, 0)
    version = stored.at(number) if number else stored.newest
    if version is None:
        available = ", ".join(str(entry.version) for entry in stored.versions)
        raise Problem("not_found", f"{stored.ref} has no version {number}; available: {available}")
    return web.Response(
        body=version.data,
        content_type=BYTES,
        headers={"ETag": f'"{version.version}"', "X-Content-Type-Options": "nosniff"},
    )


async def compare_secret(call: Call) -> Reply[SecretCompared]:
    """Check whether a secret has this value. Nothing is changed."""
    is_json = check_media_type(call, BYTES, JSON) == JSON
    value = await read_body(call)
    if is_json:
        body = decode_json(value, ValueBody)
        value = _value_bytes(body.value, body.data)
    await call.catch_up()
    if is_reserved(call.path("name")) and not is_operator(call.state.trust, call.actor):
        raise Problem("forbidden", "only an operator may compare a secret that jobs cannot use")
    stored = _find(call, StoredKind.SECRET)
    try:
        _, fingerprint = call.api.seal(stored.name, value)
    except BadPacket as error:
        raise invalid("value", str(error)) from None
    newest = stored.newest
    is_same = fingerprint in (newest.fingerprint, newest.former_fingerprint)
    return call.json(SecretCompared(stored.name, newest.version, is_same))


def make(kind: StoredKind) -> Answer:
    """Return the POST handler, which takes the name from the body."""

    async def answer(call: Call) -> Reply[StoredChanged]:
        _ = check_media_type(call, JSON)
        data = await read_body(call)
        body = decode_json(data, NamedBody)
        return await _store(call, kind, body.name, _value_bytes(body.value, body.data), data)

    return named(answer, f"create_{kind.value}", f"Create a {kind.value}, or a new version of it.")


def put(kind: StoredKind) -> Answer:
    """Return the PUT handler, whose body is either JSON or the raw value."""

    async def answer(call: Call) -> Reply[StoredChanged]:
        is_json = check_media_type(call, BYTES, JSON) == JSON
        data = await read_body(call)
        value = data
        if is_json:
            body = decode_json(data, ValueBody)
            value = _value_bytes(body.value, body.data)
        return await _store(call, kind, call.path("name"), value, data)

    return named(
        answer,
        f"set_{kind.value}",
        f"Set the value of a {kind.value}. Jobs that use it are updated.",
    )


def _value_bytes(value: str | None, data: bytes | None) -> bytes:
    if (value is None) == (data is None):
        raise Problem("invalid", "send either value (text) or data (Base64)")
    if data is not None:
        return data
    assert value is not None
    try:
        return value.encode()
    except UnicodeEncodeError:
        raise invalid("value", "is not text; send it as data in Base64") from None


async def _store(
    call: Call, kind: StoredKind, name: str, value: bytes, sent: bytes
) -> Reply[StoredChanged]:
    if not is_name(kind, name):
        raise invalid("name", f"invalid {kind.value} name; use {NAME_ACCEPTED}")
    if len(value) > kind.bytes_max:
        raise invalid("value", f"is {len(value)} bytes; the limit is {kind.bytes_max}")
    expected = call.expected_version()
    data = value
    fingerprint = b""
    if kind is StoredKind.SECRET:
        if not value:
            raise invalid("value", "is empty")
        if problem := secret_error(name, value):
            raise invalid("value", problem)
        logins.check_secret(call, name, value)
        try:
            data, fingerprint = call.api.seal(name, value)
        except BadPacket as error:
            raise invalid("value", str(error)) from None
        sent = fingerprint  # a plain digest of the body would let an attacker guess the secret
    spared = call.query.get("except", "")
    is_marked = query.flag(call.query, "confidential")
    command = StoreVersion(kind, name, data, len(value), fingerprint, expected, spared, is_marked)
    before = call.state
    proposed = await call.propose(command, sent)
    outcome = proposed.outcome
    assert isinstance(outcome, StoredAccepted), outcome
    jobs = filter(None, map(before.job_named, outcome.jobs))
    uses = {StoredRef(kind, name).key: outcome.version}
    view = StoredChanged(
        name=name,
        version=outcome.version,
        changed=outcome.changed,
        jobs=outcome.jobs,
        job_count=outcome.job_count,
        index=proposed.index,
        warnings=tuple(line for job in jobs for line in account_changes(before, job.spec, uses)),
    )
    is_new = outcome.changed and outcome.version == 1
    return call.json(view, status=201 if is_new else 200)


def remove(kind: StoredKind) -> Answer:
    """Return the DELETE handler, which removes all versions of a secret or config.

    The handler does not remove a secret or config that a job still needs.
    """

    async def answer(call: Call) -> Reply[StoredRemoved]:
        sent = await read_empty_body(call)
        name = call.path("name")
        if not call.is_repeatable:
            await call.find(lambda _: _find(call, kind))
        proposed = await call.propose(RemoveStored(kind, name), sent)
        assert isinstance(proposed.outcome, Done), proposed.outcome
        return call.json(StoredRemoved(name, proposed.outcome.changed, proposed.index))

    return named(answer, f"remove_{kind.value}", f"Remove a {kind.value} that no job uses.")


def _find(call: Call, kind: StoredKind) -> Stored:
    name = call.path("name")
    stored = call.state.stored.get(StoredRef(kind, name).key)
    if stored is None:
        hint = f"cube {kind.value} ls"
        raise Problem("not_found", f"there is no such {kind.value}", hint=hint)
    return stored


def _users(state: ClusterState) -> dict[str, list[str]]:
    """Map each secret and config to the sorted names of the jobs whose newest version uses it."""
    users: dict[str, list[str]] = {}
    for name in sorted(state.job_names):
        job = state.jobs[state.job_names[name]]
        for key in job.versions[-1].uses:
            users.setdefault(key, []).append(name)
    return users


def _view(stored: Stored, users: dict[str, list[str]]) -> StoredView:
    return StoredView(
        name=stored.name,
        version=stored.newest.version,
        size=stored.newest.size_bytes,
        created_at=rfc3339(stored.created_at_ms),
        modified_at=rfc3339(stored.newest.created_at_ms),
        used_by=tuple(users.get(stored.ref.key, ())),
        versions=tuple(
            StoredVersionView(
                entry.version, entry.size_bytes, rfc3339(entry.created_at_ms), entry.actor
            )
            for entry in stored.versions
        ),
        origin=stored.newest.origin,
    )
