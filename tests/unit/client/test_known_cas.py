"""Tests for updating a user's copy of ca.crt during a CA rotation."""

from pathlib import Path

import pytest

from cube.client.known_cas import sync_ca_file
from cube.model.security.rotation import ca_id


def pem(text: str) -> str:
    return f"-----BEGIN CERTIFICATE-----\n{text}\n-----END CERTIFICATE-----\n"


OLD, NEW, OTHER = pem("old"), pem("new"), pem("other")
BOTH = (ca_id(NEW), ca_id(OLD))


def never() -> str:
    raise AssertionError("nothing is to be asked")


def both() -> str:
    return NEW + OLD


def test_ca_file_holds_both_cas_during_rotation_and_only_the_new_one_afterwards(
    tmp_path: Path,
) -> None:
    file = tmp_path / "ca.crt"
    file.write_text(OLD + OTHER)  # the CA certificate in OTHER belongs to another cluster
    file.chmod(0o640)
    assert sync_ca_file(file, (ca_id(OLD),), never) == ""
    assert "added" in sync_ca_file(file, BOTH, both)
    assert all(one in file.read_text() for one in (OLD, NEW, OTHER))
    assert sync_ca_file(file, BOTH, never) == ""
    assert "removed" in sync_ca_file(file, BOTH[:1], never)
    assert OLD not in file.read_text()
    assert NEW in file.read_text() and OTHER in file.read_text()
    assert sync_ca_file(file, BOTH[:1], never) == ""
    assert file.stat().st_mode & 0o777 == 0o640
    assert [path.name for path in tmp_path.iterdir()] == ["ca.crt"]


@pytest.mark.parametrize("advertised", [(), BOTH, BOTH[:1]])
def test_ca_file_of_another_cluster_is_not_modified(
    tmp_path: Path, advertised: tuple[str, ...]
) -> None:
    file = tmp_path / "ca.crt"
    file.write_text(OTHER)
    assert sync_ca_file(file, advertised, never) == ""
    assert file.read_text() == OTHER


def test_ca_file_in_an_agent_data_directory_is_not_modified(tmp_path: Path) -> None:
    file = tmp_path / "ca.crt"
    file.write_text(OLD)
    (tmp_path / "node.key").write_text("key")
    assert sync_ca_file(file, BOTH, never) == ""


def test_client_ca_file_is_unchanged_when_the_server_does_not_supply_the_new_ca(
    tmp_path: Path,
) -> None:
    file = tmp_path / "ca.crt"
    file.write_text(OLD)
    assert sync_ca_file(file, BOTH, lambda: OLD) == ""
    assert file.read_text() == OLD


def test_both_replaced_cas_are_removed_after_two_consecutive_rotations(tmp_path: Path) -> None:
    file = tmp_path / "ca.crt"
    file.write_text(OLD)
    sync_ca_file(file, BOTH, both)
    sync_ca_file(file, (ca_id(OTHER), ca_id(NEW)), lambda: OTHER + NEW)
    sync_ca_file(file, (ca_id(OTHER),), never)
    assert file.read_text() == OTHER
