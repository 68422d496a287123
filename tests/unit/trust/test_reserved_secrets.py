"""Tests for the fingerprints and the redaction of the secrets that no job can use."""

import pytest

from cube.model.ids import TaskId
from tests.fakes.rotation_world import World


@pytest.mark.parametrize("spelling", ["hunter2\n", " hunter2\r\n", "\ufeffhunter2", "hunter2\xa0"])
def test_spellings_of_one_backup_password_have_the_same_fingerprint(spelling: str) -> None:
    seal = World().nodes["a"].values.seal
    assert seal("backup/password", spelling.encode())[1] == seal("backup/password", b"hunter2")[1]
    assert seal("db", spelling.encode())[1] != seal("db", b"hunter2")[1]


def test_redaction_does_not_confirm_a_guess_of_a_reserved_secret() -> None:
    node = World().nodes["a"]
    node.set_secret("cert/a.example", b"guessed")
    node.catch_up()
    assert node.values.hide(TaskId("removed"), "guessed", 0) == "guessed"
