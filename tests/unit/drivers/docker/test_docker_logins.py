"""Tests for looking up the host's registry logins without blocking the event loop."""

import asyncio
import base64
import json
import os
import threading
from pathlib import Path

import pytest

from cube.drivers.docker import logins
from cube.model.errors import DriverFailed


def install_helper(monkeypatch: pytest.MonkeyPatch, directory: Path, script: str) -> None:
    helper = directory / "docker-credential-test"
    helper.write_text(f"#!/bin/sh\ncat >/dev/null\n{script}\n")
    helper.chmod(0o755)
    (directory / "config.json").write_text(json.dumps({"credHelpers": {"r.example": "test"}}))
    monkeypatch.setenv("DOCKER_CONFIG", str(directory))
    monkeypatch.setenv("PATH", f"{directory}:{os.environ['PATH']}")


async def test_login_comes_from_the_hosts_credential_helper(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    install_helper(monkeypatch, tmp_path, """echo '{"Username": "ada", "Secret": "s3"}'""")
    header = await logins.look_up_header("r.example", "")
    login = json.loads(base64.urlsafe_b64decode(header["X-Registry-Auth"]))
    assert (login["Username"], login["Password"]) == ("ada", "s3")


async def test_failing_credential_helper_raises_a_login_failed_error(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    install_helper(monkeypatch, tmp_path, "exit 1")
    with pytest.raises(DriverFailed) as failed:
        await logins.look_up_header("r.example", "")
    assert failed.value.code == "login_failed"


async def test_hung_lookup_of_registry_credentials_counts_towards_the_concurrency_limit_after_cancellation(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    resume = threading.Event()
    monkeypatch.setattr(logins, "header_for", lambda *_: resume.wait())
    monkeypatch.setattr(logins, "_host_lookups", threading.Semaphore(1))
    try:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0):
                await logins.look_up_header("r.example", "")
        with pytest.raises(DriverFailed, match="not responding"):
            await logins.look_up_header("r.example", "")
    finally:
        resume.set()
