"""Tests for the output, confirmation prompt and safety checks of `cube cluster recover`."""

import fcntl
import json
import os
import pty
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from cube.agent.addresses import read_saved_addresses
from cube.agent.offline.recovery import replayed
from cube.agent.offline.restore import read_keys
from cube.model import commands as c
from cube.model.encoding.codec import encode_command
from cube.model.ids import CommandId
from cube.model.storage.stored_values import StoredKind
from cube.raft.commands import stamped, unstamped
from cube.raft.offline import read_contents
from cube.raft.storage.journal import FileJournal
from cube.trust.adapters.envelope import open_envelope, seal_envelope
from cube.trust.joining.record import NodeRecord
from tests.support.builders import START_MS
from tests.support.command_line import Done, cube_alone
from tests.support.data_dirs import CLUSTER, KEYS, LAST, TERM, make_data_dir
from tests.support.raft.offline import files

ROOT = Path(__file__).resolve().parents[4]


def recover(directory: Path, *arguments: str) -> Done:
    return cube_alone("cluster", "recover", "--data-dir", directory, *arguments)


def answer(directory: Path, word: str) -> tuple[int, str]:
    """Run the recovery on a terminal, type `word` at the prompt, and return the exit code and output."""
    master, slave = pty.openpty()
    process = subprocess.Popen(
        [sys.executable, "-m", "cube", "cluster", "recover", "--data-dir", str(directory)],
        stdin=slave,
        stdout=slave,
        stderr=slave,
        cwd=ROOT,
    )
    os.close(slave)
    os.write(master, word.encode() + b"\n")
    shown = b""
    while True:
        try:
            shown += os.read(master, 1 << 16)
        except OSError:  # the other end of the terminal has been closed
            break
    os.close(master)
    return process.wait(timeout=60), shown.decode()


def test_recover_command_shows_what_is_kept_and_what_is_removed(tmp_path: Path) -> None:
    done = recover(make_data_dir(tmp_path / "n1"), "--yes")
    assert done.code == 0, done.err
    for expected in (
        f"cluster    prod  {CLUSTER}",
        "survivor   n1",
        "voters     n1, n2, n3",
        f"kept       the log up to entry {LAST} of term 4 (snapshot at 0)",
        "2 jobs: late, shop",
        f"committed  up to entry {LAST - 1}",
        "uncertain  1 entry after that",
        f"{LAST} (term 4)  SubmitJob late",
        "removed    n2, n3",
        "Never start n2, n3 again with the old data",
    ):
        assert expected in done.out, (expected, done.out)
    assert "n1 is now the only voter" in done.err
    assert "raft.before-recover-" in done.err


def test_recover_command_keeps_all_jobs_and_removes_all_nodes_except_the_survivor(
    tmp_path: Path,
) -> None:
    directory = make_data_dir(tmp_path / "n1")
    before = files(directory / "raft")
    report = json.loads(recover(directory, "--yes", "-o", "json").out.splitlines()[-1])
    assert report["unproved"] == [{"index": LAST, "term": 4, "what": "SubmitJob late"}]
    assert files(Path(report["copy"])) == before
    contents = read_contents(directory / "raft")
    state = replayed(contents)
    assert set(state.job_names) == {"shop", "late"}
    assert set(state.node_names) == {"n1"}
    assert set(state.trust.removed_nodes) == {"id-n2", "id-n3"}
    assert len(contents.voters) == 1 and contents.lineage
    again = recover(directory, "--yes")
    assert again.code == 5
    assert "already the only voter of its cluster" in again.err


def test_recover_command_without_terminal_or_yes_flag_changes_nothing(tmp_path: Path) -> None:
    directory = make_data_dir(tmp_path / "n1")
    before = files(directory)
    done = recover(directory)
    assert done.code == 2
    assert f"try: cube cluster recover --data-dir {directory} --yes" in done.err
    assert "Never start" in done.out
    assert files(directory) == before


@pytest.mark.parametrize(("word", "code"), [("n", 1), ("", 1), ("y", 0)])
def test_recover_command_asks_for_confirmation_on_a_terminal(
    tmp_path: Path, word: str, code: int
) -> None:
    directory = make_data_dir(tmp_path / "n1")
    before = files(directory)
    exit_code, shown = answer(directory, word)
    assert exit_code == code, shown
    assert "Make n1 the only voter of a recovered cluster? [y/N]" in shown
    assert (files(directory) == before) is (code == 1)
    assert ("nothing was changed" in shown) is (code == 1)


@pytest.mark.parametrize(
    ("case", "code", "expected"),
    [
        ("missing", 4, "not the data directory"),
        ("empty", 4, "not the data directory"),
        ("the raft directory", 4, "not the data directory"),
        ("damaged log", 1, "is damaged at byte"),
        ("damaged record", 1, "node.json in the data directory is damaged"),
        ("damaged member", 1, "member cannot be read"),
        ("running agent", 5, "another agent is using"),
    ],
)
def test_unrecoverable_data_directory_is_left_unchanged(
    tmp_path: Path, case: str, code: int, expected: str
) -> None:
    directory = make_data_dir(tmp_path / "n1")
    target, lock_file = directory, None
    match case:
        case "missing":
            target = tmp_path / "nobody"
        case "empty":
            target = tmp_path / "empty"
            target.mkdir()
        case "the raft directory":
            target = directory / "raft"
        case "damaged log":
            path = directory / "raft" / "journal" / "0000000001.log"
            data = bytearray(path.read_bytes())
            data[90] ^= 1
            path.write_bytes(data)
        case "damaged record":
            (directory / "node.json").write_bytes(b"{}")
        case "damaged member":
            (directory / "raft" / "member").write_bytes(b"{")
        case _:
            lock_file = (directory / "lock").open("w")
            fcntl.flock(lock_file, fcntl.LOCK_EX)
    before = files(directory)
    done = recover(target, "--yes")
    assert (done.code, done.out) == (code, ""), done
    assert expected in done.err
    assert "Traceback" not in done.err
    assert files(directory) == before
    assert case != "missing" or not target.exists()
    if lock_file is not None:
        lock_file.close()


def test_secrets_can_be_decrypted_with_existing_keys_after_recovery(tmp_path: Path) -> None:
    directory = make_data_dir(tmp_path / "n1")
    sealed = seal_envelope(KEYS.cluster_key, "secret/db", b"canary")
    journal = FileJournal(directory / "raft" / "journal", fsync=False)
    body = c.StoreVersion(StoredKind.SECRET, "db", sealed, 6, b"f" * 32)
    data = encode_command(c.Command(CommandId("secret"), body, "test"))
    journal.add(stamped(unstamped(data), START_MS + LAST + 1), LAST + 1, TERM)
    journal._destroy()
    done = recover(directory, "--yes")
    assert done.code == 0, done.err
    assert "StoreVersion secret db" in done.out
    assert "canary" not in done.out + done.err
    stored = replayed(read_contents(directory / "raft")).stored["secret/db"]
    keys = read_keys(directory / "keys.json")
    assert open_envelope(keys.cluster_key, stored.ref.key, stored.newest.data) == b"canary"


def test_recover_command_can_change_the_advertised_address(tmp_path: Path) -> None:
    """Recovery also works if the node is already the only voter and just needs a new address."""
    directory = make_data_dir(tmp_path / "n1")
    original_address = read_contents(directory / "raft").address
    assert "--advertise 10:1: " in recover(directory, "--advertise", "10:1").err
    for address in ("10.0.0.9", "10.0.0.10"):
        done = recover(directory, "--yes", "--advertise", address)
        assert done.code == 0, done.err
        assert f"cube agent --data-dir {directory} --advertise {address}" in done.err
        assert read_saved_addresses(directory).advertise == address
        record = msgspec.json.decode((directory / "node.json").read_bytes(), type=NodeRecord)
        assert record.member == original_address
