"""Tests for the contexts that `cube login` saves.

Context files must be private and complete, and corrupt files must not cause errors.
"""

import os
import stat
from pathlib import Path

import pytest

from cube.client.contexts import ANSWERED_MAX, Context, Contexts
from cube.client.introduction import read_fingerprint

SHOP = Context(name="shop", addresses=("https://10.0.0.1:7700",), cluster_id="c1")


@pytest.fixture
def contexts(tmp_path: Path) -> Contexts:
    return Contexts({"XDG_CONFIG_HOME": str(tmp_path)})


def test_context_files_are_readable_only_by_their_owner(contexts: Contexts) -> None:
    before = os.umask(0)
    try:
        contexts.save(SHOP, "a CA", "cube_1")
        contexts.save(SHOP, "another CA", "cube_2")
        contexts.use("shop")
    finally:
        os.umask(before)
    assert contexts.names() == ["shop"]
    assert (contexts.get("shop"), contexts.current()) == (SHOP, "shop")
    assert contexts.token("shop") == "cube_2"
    ca_file = contexts.ca_file("shop")
    assert ca_file is not None
    assert Path(ca_file).read_text() == "another CA\n"
    for path in contexts.directory.rglob("*"):
        assert stat.S_IMODE(path.stat().st_mode) == (0o700 if path.is_dir() else 0o600), path
    contexts.remove("shop")
    assert (contexts.names(), contexts.current()) == ([], "")


def test_saving_context_without_credentials_removes_old_ca_and_token(contexts: Contexts) -> None:
    contexts.save(SHOP, "a CA", "cube_1")
    contexts.save(SHOP, "", "")
    assert (contexts.ca_file("shop"), contexts.token("shop")) == (None, None)


@pytest.mark.parametrize("name", ["", "..", "../shop", "a/b", "-x", "x" * 100])
def test_context_name_cannot_escape_the_contexts_directory(contexts: Contexts, name: str) -> None:
    contexts.save(SHOP, "", "")
    assert contexts.get(name) is None


def test_corrupt_context_files_are_ignored(contexts: Contexts) -> None:
    contexts.save(SHOP, "", "")
    (contexts.directory / "contexts" / "shop" / "context.json").write_bytes(b"{")
    (contexts.directory / "current").write_bytes(b"\xff\xfe")
    (contexts.directory / "answered.json").write_bytes(b"[1]")
    assert (contexts.names(), contexts.current()) == ([], "")
    assert contexts.order(["a", "b"]) == ["a", "b"]


def test_address_that_responded_most_recently_is_tried_first(contexts: Contexts) -> None:
    contexts.note_answer(["a", "b", "c"], "a")
    assert not contexts.directory.exists()  # the order is unchanged, so nothing is written
    contexts.note_answer(["a", "b", "c"], "b")
    assert contexts.order(["a", "b", "c"]) == ["b", "a", "c"]
    assert contexts.order(["a", "b"]) == ["a", "b"]
    for number in range(ANSWERED_MAX):
        contexts.note_answer(["x", f"y{number}"], f"y{number}")
    assert contexts.order(["a", "b", "c"]) == ["a", "b", "c"]
    assert contexts.order(["x", "y0"]) == ["y0", "x"]


def test_unwritable_config_directory_is_tolerated(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    contexts = Contexts({"XDG_CONFIG_HOME": str(tmp_path / "file")})
    contexts.note_answer(["a", "b"], "b")
    contexts.learn(SHOP)
    assert contexts.order(["a", "b"]) == ["a", "b"]


@pytest.mark.parametrize(
    "text",
    ["{0}", " {0}\n", "SHA256:{1}", "{2}", "CUBE-1-{0}-0123"],
)
def test_fingerprint_is_parsed_in_all_common_formats(text: str) -> None:
    digits = "0123456789abcdef" * 4
    pairs = ":".join(digits[at : at + 2].upper() for at in range(0, 64, 2))
    groups = " ".join(digits[at : at + 8] for at in range(0, 64, 8))
    assert read_fingerprint(text.format(digits, pairs, groups)) == digits


@pytest.mark.parametrize("text", ["", "0123", "g" * 64, "0" * 65])
def test_malformed_fingerprint_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="64 hex digits"):
        read_fingerprint(text)
