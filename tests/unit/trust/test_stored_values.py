"""Tests for encrypting secrets when they are stored and decrypting them on the task's node."""

from typing import Any

import msgspec
import pytest

from cube.model import commands as c
from cube.model.errors import DriverFailed, Unavailable
from cube.model.ids import ClusterId, NodeId, TaskId
from cube.model.launch import Launch, LaunchFile, LaunchValue
from cube.model.security.trust import NodeKeys
from cube.model.storage.stored_values import (
    FINGERPRINT_BYTES,
    SEALED_BYTES_MAX,
    SECRET_BYTES_MAX,
    StoredKind,
    StoredRef,
)
from cube.trust.adapters.envelope import open_envelope, seal_envelope
from cube.trust.joining.keyring import Keyring
from cube.trust.stored_values import StoredValues
from tests.fakes.disk import FakeDisk
from tests.fakes.keys import stored_values
from tests.support.builders import Machine

DB = StoredRef(StoredKind.SECRET, "db")
CONF = StoredRef(StoredKind.CONFIG, "conf")


class World:
    """A cluster state and one node that holds the given cluster key."""

    def __init__(self, key: bytes = b"k" * 32) -> None:
        self.machine = Machine()
        keys = NodeKeys(cluster_key=key, gossip_keys=(b"g" * 32,))
        self.values = stored_values(lambda: self.machine.state, keys)

    def put(self, value: bytes, name: str = "db") -> None:
        data, fingerprint = self.values.seal(name, value)
        command = c.StoreVersion(StoredKind.SECRET, name, data, len(value), fingerprint)
        assert getattr(self.machine.do(command), "changed", None) is True


def launch(**fields: Any) -> Launch:
    return Launch(
        cluster_id=ClusterId("c"),
        node_id=NodeId("n"),
        task_id=TaskId("t"),
        task_name="j.g.0",
        job="j",
        group="g",
        attempt=1,
        **fields,
    )


def file(ref: StoredRef, version: int = 1) -> LaunchFile:
    return LaunchFile(value=LaunchValue(ref, version), target="/f", mode=0o400)


def test_task_receives_the_secret_and_config_versions_it_references() -> None:
    world = World()
    for value in (b"one", b"two"):
        world.put(value)
    _ = world.machine.do(c.StoreVersion(StoredKind.CONFIG, "conf", b"\x00text", 5))
    found = world.values.complete(
        launch(
            env={"A": "plain"},
            env_from={"P": LaunchValue(DB, 1)},
            files=(file(DB, 2), file(CONF)),
            login_from=LaunchValue(DB, 0),
        )
    )
    assert found.env == {"A": "plain", "P": "one"}
    assert [one.data for one in found.files] == [b"two", b"\x00text"]
    assert (found.login, found.login_from, found.env_from) == ("two", None, {})


def test_resolving_secrets_leaves_a_task_start_request_without_secrets_unchanged() -> None:
    plain = launch(env={"A": "b"})
    assert World().values.complete(plain) is plain
    assert World().values.with_login(plain) is plain


def test_image_pull_resolves_the_registry_login_but_no_other_secret() -> None:
    world = World()
    world.put(b"user:pw", "login")
    requested = launch(
        login_from=LaunchValue(StoredRef(StoredKind.SECRET, "login"), 0),
        env_from={"P": LaunchValue(DB, 1)},
    )
    found = world.values.with_login(requested)
    assert (found.login, found.env_from, found.env) == ("user:pw", requested.env_from, {})


@pytest.mark.parametrize(
    ("asked", "code", "words"),
    [
        ({"env_from": {"P": LaunchValue(DB, 9)}}, "secret_missing", "no version 9 of secret db"),
        ({"files": (file(CONF),)}, "config_missing", "no version 1 of config conf"),
        ({"login_from": LaunchValue(CONF, 0)}, "config_missing", "there is no config conf"),
        (
            {"env_from": {"P": LaunchValue(DB, 1)}},
            "secret_not_text",
            "env P: secret db is not text",
        ),
        ({"env_from": {"P": LaunchValue(DB, 2)}}, "secret_not_text", "mount it as a file"),
    ],
)
def test_unusable_secret_or_config_is_reported_without_its_value(
    asked: dict[str, Any], code: str, words: str
) -> None:
    world = World()
    world.put(b"canary\xff")
    world.put(b"canary\x00")
    with pytest.raises(DriverFailed) as caught:
        _ = world.values.complete(launch(**asked))
    assert (caught.value.code, caught.value.transient) == (code, False)
    assert words in caught.value.message
    assert "canary" not in repr(caught.value)
    is_shown = caught.value.__context__ is not None and not caught.value.__suppress_context__
    assert not is_shown, "a traceback would show the value"


def test_secret_cannot_be_decrypted_with_the_key_of_another_cluster() -> None:
    world, other = World(), World(b"x" * 32)
    world.put(b"value")
    other.machine = world.machine
    with pytest.raises(DriverFailed, match="cannot be decrypted") as caught:
        _ = other.values.complete(launch(files=(file(DB),)))
    assert caught.value.code == "secret_sealed"


def test_secret_cannot_be_decrypted_under_a_different_name() -> None:
    world = World()
    data, fingerprint = world.values.seal("db", b"value")
    moved = c.StoreVersion(StoredKind.SECRET, "other", data, 5, fingerprint)
    _ = world.machine.do(moved)
    with pytest.raises(DriverFailed, match="cannot be decrypted"):
        _ = world.values.complete(launch(files=(file(StoredRef(StoredKind.SECRET, "other")),)))


def test_secret_fingerprints_match_only_if_the_name_and_value_and_key_are_the_same() -> None:
    world = World()
    (first, one), (second, two) = (world.values.seal("db", b"value") for _ in range(2))
    assert one == two and len(one) == FINGERPRINT_BYTES
    assert first != second
    assert world.values.seal("db", b"other")[1] != one
    assert world.values.seal("name", b"value")[1] != one
    assert World(b"x" * 32).values.seal("db", b"value")[1] != one
    assert b"value" not in first


def test_largest_allowed_secret_fits_the_size_limit_after_encryption() -> None:
    data, _ = World().values.seal("db", bytes(SECRET_BYTES_MAX))
    assert len(data) <= SEALED_BYTES_MAX


def test_node_without_keys_cannot_encrypt_secrets() -> None:
    values = StoredValues(
        lambda: Machine().state, Keyring(FakeDisk()), open_envelope, seal_envelope
    )
    with pytest.raises(Unavailable):
        _ = values.seal("db", b"value")


def test_repr_of_a_task_start_request_does_not_reveal_secret_values() -> None:
    world = World()
    world.put(b"canary")
    found = world.values.complete(
        launch(files=(file(DB),), env_from={"P": LaunchValue(DB, 1)}, login_from=LaunchValue(DB, 0))
    )
    assert b"canary" in msgspec.msgpack.encode(found)
    assert "canary" not in f"{found!r} {found.files!r}"


def test_unchanged_secret_keeps_its_version_during_cluster_key_rotation() -> None:
    """Storing the same value again creates no version, whether the node encrypts with the old key
    or the new key.
    """
    world = World()
    world.put(b"value")
    old, new = b"k" * 32, b"n" * 32
    for first, other in ((old, new), (new, old)):
        keyring = Keyring(FakeDisk())
        keyring.take(NodeKeys(cluster_key=first, gossip_keys=(b"g" * 32,), other_cluster_key=other))
        values = StoredValues(lambda: world.machine.state, keyring, open_envelope, seal_envelope)
        data, fingerprint = values.seal("db", b"value")
        command = c.StoreVersion(StoredKind.SECRET, "db", data, 5, fingerprint)
        assert getattr(world.machine.do(command), "changed", None) is False
        assert values.seal("db", b"another")[1] != fingerprint
        found = values.complete(launch(files=(file(DB),)))
        assert found.files[0].data == b"value"
