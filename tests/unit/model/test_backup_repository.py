"""Tests for the address, password and credentials of the backup repository."""

import contextlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cube.cli.commands.debug_redaction import Redactor
from cube.model.storage.repository import (
    CREDENTIAL_KEYS,
    address_error,
    parse_credentials,
    parse_password,
    restic_environment,
)


@pytest.mark.parametrize(
    "address",
    [
        "s3:s3.amazonaws.com/bucket",
        "s3:http://[::1]:9000/b/c",
        "b2:bucket:dir",
        "rest:https://h:8000/",
        "sftp:u1-sub2@box.example.com:backups/cube",
        "sftp://ann@10.0.0.1:23//srv/cube",
        "rclone:drive:cube",
        "/mnt/nfs/cube",
    ],
)
def test_address_of_a_repository_is_accepted(address: str) -> None:
    assert address_error(address) == ""


@pytest.mark.parametrize(
    ("address", "problem"),
    [
        ("rest:https://ann:hunter2@host/", "must not contain credentials"),
        ("s3:https://host/bucket?signature=hunter2", "must not contain credentials"),
        ("rclone::sftp,ssh=hunter2:", "must be rclone:REMOTE:PATH"),
        ("rclone:box,ssh=hunter2:", "must be rclone:REMOTE:PATH"),
        ("sftp://ann:hunter2@host/dir", "without a password"),
        ("sftp:ann@-oProxyCommand=hunter2:dir", "must be sftp:"),
        ("sftp:-Fhunter2@host:dir", "must be sftp:"),
        ("sftp:ann@`hunter2`:dir", "must be sftp:"),
        ("/srv/../hunter2", "plain absolute path"),
        ("/", "plain absolute path"),
        ("--password-command=hunter2", "must begin with one of"),
        ("s3:host/a\nhunter2", "must begin with one of"),
        ("rest:hunter2", "must begin with rest:https://"),
        ("s3:" + "hunter2" * 200, "at most 1000"),
    ],
)
def test_bad_address_is_refused_without_being_quoted(address: str, problem: str) -> None:
    assert problem in address_error(address)
    assert "hunter2" not in address_error(address)


def test_credentials_may_be_written_as_in_a_shell_script() -> None:
    text = b"# S3\r\n\r\nexport AWS_ACCESS_KEY_ID='a b'\r\nAWS_SECRET_ACCESS_KEY=c/d#e==\n"
    assert parse_credentials(text) == {
        "AWS_ACCESS_KEY_ID": "a b",
        "AWS_SECRET_ACCESS_KEY": "c/d#e==",
    }


@pytest.mark.parametrize(
    "line",
    [
        b"RESTIC_PASSWORD_COMMAND=hunter2",
        b"RESTIC_REPOSITORY=hunter2",
        b"LD_PRELOAD=hunter2",
        b"AWS_SHARED_CREDENTIALS_FILE=hunter2",
        b"PATH=hunter2",
        b"RCLONE_PASSWORD_COMMAND=hunter2",
        b"RCLONE_CONFIG_BOX_SSH=hunter2",
        b"RCLONE_CONFIG_BOX_BEARER_TOKEN_COMMAND=hunter2",
        b"hunter2",
        b"hunter2==",
        b"AWS_ACCESS_KEY_ID=hunter2\rLD_PRELOAD=x",
        b"AWS_ACCESS_KEY_ID=hunter2\0LD_PRELOAD=x",
    ],
)
def test_credentials_other_than_a_login_are_refused_without_being_quoted(line: bytes) -> None:
    with pytest.raises(ValueError, match="line 2") as raised:
        parse_credentials(b"B2_ACCOUNT_ID=a\n" + line)
    assert "hunter2" not in str(raised.value)


@pytest.mark.parametrize(
    ("address", "credentials", "problem"),
    [
        ("sftp:ann@host:dir", b"", "missing SSH_PRIVATE_KEY and SSH_HOST_KEY"),
        ("sftp:ann@host:dir", b"SSH_PRIVATE_KEY=~/.ssh/id_rsa", "base64 -w0"),
        ("sftp:ann@host:dir", b"SSH_HOST_KEY=SHA256:abc", "ssh-keyscan"),
        ("rclone:box:dir", b"RCLONE_CONFIG_OTHER_TYPE=ftp", "missing RCLONE_CONFIG_BOX_TYPE"),
    ],
)
def test_incomplete_login_is_explained(address: str, credentials: bytes, problem: str) -> None:
    with pytest.raises(ValueError, match=problem):
        restic_environment(address, b"secret", credentials)


PIECES = st.sampled_from(
    ["ST_KEY=", "LD_PRELOAD=", "export ", "\n", "\r", "\0", "'", "#", "x", " "]
)


@given(st.lists(PIECES))
def test_parsed_credentials_have_only_known_keys_and_single_lines(pieces: list[str]) -> None:
    with contextlib.suppress(ValueError):
        credentials = parse_credentials("".join(pieces).encode())
        assert set(credentials) <= CREDENTIAL_KEYS
        assert all(value.isprintable() for value in credentials.values())


@pytest.mark.parametrize("value", [b" \n", b"a\nb", b"a\0b", b"\xff"])
def test_password_that_is_not_one_line_is_refused(value: bytes) -> None:
    with pytest.raises(ValueError, match="must be"):
        parse_password(value)


def test_login_of_a_rest_server_is_put_into_the_address() -> None:
    login = b"RESTIC_REST_USERNAME=ann\nRESTIC_REST_PASSWORD=a@b/c"
    environment = restic_environment("rest:https://host/shop", b"secret\n", login)
    assert environment["RESTIC_REPOSITORY"] == "rest:https://ann:a%40b%2Fc@host/shop"
    assert environment["RESTIC_PASSWORD"] == "secret"


@pytest.mark.parametrize(
    "key",
    sorted(
        key for key in CREDENTIAL_KEYS if key.endswith(("KEY", "TOKEN", "SAS", "SECRET", "WORD"))
    ),
)
def test_debug_bundle_hides_a_credential_in_a_log(key: str) -> None:
    assert "hunter2" not in Redactor().text(f"restic failed with {key}=hunter2")


def test_debug_bundle_hides_the_command_before_a_backup() -> None:
    spec = {"volumes": {"name": {"backup": "off", "before": ["mysqldump", "-phunter2"]}}}
    redacted = str(Redactor().spec(spec))
    assert "hunter2" not in redacted and "off" in redacted
