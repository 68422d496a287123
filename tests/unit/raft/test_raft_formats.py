"""Tests for the on-disk Raft formats."""

from pathlib import Path

import pytest

from cube.model.errors import BadPacket
from cube.raft.storage.files import crc32c
from cube.raft.storage.journal import FileJournal


def test_crc32c_matches_the_standard_test_vectors() -> None:
    """See RFC 3720, appendix B.4."""
    assert crc32c(0, b"123456789") == 0xE3069283
    assert crc32c(0, bytes(32)) == 0x8A9136AA
    assert crc32c(crc32c(0, b"1234"), b"56789") == 0xE3069283


def test_journal_in_an_unsupported_format_is_rejected_with_a_clear_error(tmp_path: Path) -> None:
    (tmp_path / "0000000001.log").write_bytes(b"CUBELOG2" + bytes(100))
    with pytest.raises(BadPacket, match="not a log segment"):
        FileJournal(tmp_path, fsync=False)
