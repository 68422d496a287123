"""Helpers for contract/sites/test_site_wildcards.py, which other tests use too."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from tests.support.programs import find_program
from tests.support.sites import site_proxy
from tests.support.sites.site_proxy import CaddyProcess


@pytest.fixture(params=["caddy", "/usr/bin/caddy"])
async def caddy(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[CaddyProcess]:
    if not (program := find_program(request.param)):
        pytest.skip("needs apt-get install caddy")
    monkeypatch.setattr(site_proxy, "CADDY", program)
    made = CaddyProcess(tmp_path / "caddy")
    try:
        await made.start()
        yield made
    finally:
        made.kill()
        made.disk.close()
