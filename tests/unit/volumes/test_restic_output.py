"""Tests for reading restic's output."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cube.model.storage.operations import DETAIL_CHARS_MAX, FailureCode
from cube.volumes.core import restic_output as output
from tests.support.volumes.restic_output import parse_backups

ADVICE = "\nIs there a repository at the following location?\ns3:http://quota.example/404"
CONFIG = "Fatal: unable to open config file: Stat: "
RETRY = "Save(<data/ab>) returned error, retrying after 1s: client.PutObject: "


@pytest.mark.parametrize(
    ("text", "code", "is_missing"),
    [
        ("Fatal: wrong password or no key found", FailureCode.WRONG_PASSWORD, False),
        (f"{CONFIG}The specified key does not exist.{ADVICE}", FailureCode.REPOSITORY, True),
        (f"{CONFIG}The specified bucket does not exist{ADVICE}", FailureCode.REPOSITORY, True),
        (f"Fatal: repository does not exist: <config/>{ADVICE}", FailureCode.REPOSITORY, True),
        (f"{CONFIG}Access Denied.{ADVICE}", FailureCode.REPOSITORY, False),
        (
            f"{CONFIG}The Access Key Id you provided does not exist in our records.{ADVICE}",
            FailureCode.REPOSITORY,
            False,
        ),
        (f"{CONFIG}dial tcp [::1]:404: connection refused{ADVICE}", FailureCode.UNREACHABLE, False),
        (f"{RETRY}Cannot upload files, storage cap exceeded.", FailureCode.REPOSITORY_FULL, False),
        (
            "403: Cannot download file, download bandwidth or transaction (Class B) cap exceeded.",
            FailureCode.REPOSITORY,
            False,
        ),
        (f"{RETRY}Bucket quota exceeded", FailureCode.REPOSITORY_FULL, False),
        ("write x: no space left on device\nFatal: 2 errors", FailureCode.REPOSITORY_FULL, False),
    ],
)
def test_error_is_classified(text: str, code: FailureCode, is_missing: bool) -> None:
    assert (output.failure_of(text, ()).code, output.is_missing(text)) == (code, is_missing)


def test_retry_is_hopeless_only_when_repository_is_full_or_missing() -> None:
    stat = "Stat(<config/>) returned error, retrying after 1.404s: Stat: "
    assert output.is_permanent_error(f"{stat}The specified bucket does not exist")
    assert not output.is_permanent_error(f"{stat}Internal Error")
    assert output.is_permanent_error(
        f"{RETRY}Storage backend has reached its minimum free drive threshold"
    )
    assert not output.is_permanent_error(f"{RETRY}connection reset by peer")


def test_failed_writes_are_reported_with_the_cause_in_the_retry_line() -> None:
    # This is what restic 0.14 prints when the disk of `rclone serve s3` is full.
    lock = "Save(<lock/86744991ec>) returned error, retrying after 552ms: client.PutObject: "
    failure = output.failure_of(f"{lock}Internal Error\nunable to create lock in backend", ())
    assert (failure.code.value, failure.detail) == ("write_refused", "Internal Error")
    assert output.is_refused_lock(f"{lock}Internal Error")
    assert not output.is_refused_lock(f"{lock}connection reset by peer")
    assert not output.is_refused_lock(f"{RETRY}Internal Error")
    locked = "unable to create lock in backend: repository is already locked by PID 1"
    assert output.failure_of(locked, ()).code is FailureCode.REPOSITORY


@pytest.mark.parametrize(
    "call", [CONFIG, "Load(<key/ab>, 0, 0) returned error, retrying after 1s: "]
)
def test_detail_is_the_cause_without_the_calls_that_led_to_it(call: str) -> None:
    cause = "dial tcp 192.0.2.1:443: connect: connection refused"
    assert output.failure_of(f'{call}Get "https://host/b/?location=": {cause}', ()).detail == cause


def test_detail_has_no_login_and_no_signature() -> None:
    text = 'Fatal: Head "https://me:p%40ss@host/x?sig=abc": key-1234 was refused\x1b'
    detail = output.failure_of(text, ["key-1234"]).detail
    assert detail == 'Head "https://host/x": *** was refused'


@given(st.text(), st.text())
def test_detail_is_short_and_hides_the_secret_anywhere(before: str, after: str) -> None:
    detail = output.failure_of(f"{before}s3cr3t value{after}", ["s3cr3t value"]).detail
    assert "s3cr3t" not in detail
    assert len(detail) <= DETAIL_CHARS_MAX


@given(st.integers(1, 20))
def test_long_detail_begins_with_a_whole_word(length: int) -> None:
    detail = output.failure_of("damaged " * DETAIL_CHARS_MAX + "x" * length, []).detail
    assert set(detail.split()) == {"damaged", "x" * length}


def test_listing_has_only_volume_backups_oldest_first() -> None:
    tags = output.volume_tags({"db": "n1.x"}) + output.size_tags({"db": 7})
    listed = [
        {"id": "b", "time": "1970-01-01T01:00:02.123456789+01:00", "tags": tags},
        {"id": "a", "time": "1970-01-01T00:00:01Z", "tags": ["volume:db@s", "volume:../x@s"]},
        {"id": "c", "time": "1970-01-01T00:00:00Z"},
    ]
    backups = parse_backups(b"[a] warning\n" + json.dumps(listed).encode() + b"\n")
    assert [(one.snapshot.at_ms, one.snapshot.series, one.sizes) for one in backups] == [
        (1000, {"db": "s"}, {"db": 0}),
        (2123, {"db": "n1.x"}, {"db": 7}),
    ]


@pytest.mark.parametrize("listed", [b"null\n", b"[]\n", b"a warning\n[]\nanother\n"])
def test_empty_listing_has_no_backups(listed: bytes) -> None:
    assert parse_backups(listed) == []


def test_listing_with_an_endless_snapshot_is_an_error() -> None:
    with pytest.raises(ValueError, match="malformed"):
        parse_backups(b'[{"id": "' + b"a" * (2 << 20), 1 << 16)


def test_listing_for_one_volume_omits_the_backups_of_others() -> None:
    listed = [
        {"id": name, "time": "1970-01-01T00:00:01Z", "tags": [f"volume:{name}@s", '"}],é']}
        for name in ("db", "db2")
    ]
    backups = parse_backups(json.dumps(listed, ensure_ascii=False).encode(), name="db")
    assert [one.snapshot.id for one in backups] == ["db"]


@pytest.mark.parametrize("listed", [b'"id": "a"}]', b'[{"id": "a", "time": ""},', b"["])
def test_truncated_listing_is_an_error(listed: bytes) -> None:
    with pytest.raises(ValueError, match="no list"):
        parse_backups(listed)


@pytest.mark.parametrize(
    ("version", "expected"),
    [("0.14.0", []), ("0.15.2", ["--sparse"]), ("0.16.0", ["--sparse", "--json"]), ("?", [])],
)
def test_restore_uses_only_the_options_that_its_restic_has(
    version: str, expected: list[str]
) -> None:
    assert output.restore_options(f"restic {version} compiled with go1.19.8".encode()) == expected


def test_failed_sftp_session_without_a_message_from_ssh_is_recognised() -> None:
    failure = "Fatal: unable to start the sftp session, error: read |0: file already closed"
    assert output.lacks_ssh_error(failure)
    assert not output.lacks_ssh_error(f"subprocess ssh: Host key verification failed.\n{failure}")
    assert not output.lacks_ssh_error("Fatal: wrong password or no key found")


def test_truncated_warning_about_a_changed_host_key_lacks_the_reason() -> None:
    text = "subprocess ssh: @@@@@@@@\nFatal: unable to start the sftp session, error: EOF"
    assert output.lacks_ssh_error(text)
    assert not output.lacks_ssh_error(f"subprocess ssh: Host key verification failed.\n{text}")


@pytest.mark.promise("P2")
@pytest.mark.parametrize("depth", [900, 990, 1_400, 100_000])
@pytest.mark.parametrize("key", ["message", "error", "other"])
def test_deeply_nested_line_is_treated_as_plain_text(key: str, depth: int) -> None:
    line = f'{{"{key}":{"[" * depth}{"]" * depth}}}'.encode()
    assert output.parse_message(line) is None
    assert isinstance(output.plain_text(line), str)


@pytest.mark.parametrize(
    ("line", "is_cache_fault", "has_vanished"),
    [
        ("could not load snapshot 1a2b: load <snapshot/1a2b>: invalid data returned", True, False),
        ("decrypting blob 1a2b failed: ciphertext verification failed", True, False),
        ('unable to open cache: readVersion: strconv.ParseUint: parsing ""', True, False),
        ("Fatal: unable to save: write /cache/1a/tmp-1: no space left on device", True, False),
        ("error clearing index files in cache: remove /cache/1a: no such file", False, False),
        ("error: open /volumes/db/cache/file: permission denied", False, False),
        ("Load(<index/1a2b>, 0, 0) failed: The specified key does not exist.", False, True),
        (
            "Load(<snapshot/1a2b>, 0, 0) failed: open /b/1a2b: no such file or directory",
            False,
            True,
        ),
        ("Load(<index/1a2b>, 0, 0) returned error, retrying after 1s: i/o timeout", False, False),
        ("Load(<data/1a2b>, 9, 0) failed: The specified key does not exist.", False, False),
    ],
)
def test_line_that_another_attempt_can_cure(
    line: str, is_cache_fault: bool, has_vanished: bool
) -> None:
    assert (output.is_cache_fault(line), output.has_vanished(line)) == (
        is_cache_fault,
        has_vanished,
    )
