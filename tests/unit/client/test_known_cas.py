"""A user's copy of ca.crt while the cluster's CA is replaced."""

from __future__ import annotations

from pathlib import Path

import pytest

from cube.client.known_cas import follow
from cube.model.security.rotation import ca_id


def pem(text: str) -> str:
    return f"-----BEGIN CERTIFICATE-----\n{text}\n-----END CERTIFICATE-----\n"


OLD, NEW, OTHER = pem("old"), pem("new"), pem("other")
BOTH = (ca_id(NEW), ca_id(OLD))


def never() -> str:
    raise AssertionError("nothing is to be asked")


def both() -> str:
    return NEW + OLD


def test_it_has_both_while_both_are_believed_and_the_new_one_afterwards(tmp_path: Path) -> None:
    file = tmp_path / "ca.crt"
    file.write_text(OLD + OTHER)  # of another cluster
    file.chmod(0o640)
    assert follow(file, (ca_id(OLD),), never) == ""
    assert "added" in follow(file, BOTH, both)
    assert all(one in file.read_text() for one in (OLD, NEW, OTHER))
    assert follow(file, BOTH, never) == ""
    assert "removed" in follow(file, BOTH[:1], never)
    assert OLD not in file.read_text()
    assert NEW in file.read_text() and OTHER in file.read_text()
    assert follow(file, BOTH[:1], never) == ""
    assert file.stat().st_mode & 0o777 == 0o640
    assert [path.name for path in tmp_path.iterdir()] == ["ca.crt"]


@pytest.mark.parametrize("told", [(), BOTH, BOTH[:1]])
def test_what_is_not_a_copy_of_this_cluster_s_ca_is_left_alone(
    tmp_path: Path, told: tuple[str, ...]
) -> None:
    file = tmp_path / "ca.crt"
    file.write_text(OTHER)
    assert follow(file, told, never) == ""
    assert file.read_text() == OTHER


def test_a_data_directory_is_its_agents(tmp_path: Path) -> None:
    file = tmp_path / "ca.crt"
    file.write_text(OLD)
    (tmp_path / "node.key").write_text("key")
    assert follow(file, BOTH, never) == ""


def test_an_answer_without_the_new_one_changes_nothing(tmp_path: Path) -> None:
    file = tmp_path / "ca.crt"
    file.write_text(OLD)
    assert follow(file, BOTH, lambda: OLD) == ""
    assert file.read_text() == OLD
