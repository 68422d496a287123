"""Tests for serving the dashboard's files: content, security policy and caching."""

import hashlib
import re
from pathlib import Path

import pytest

from cube.api.handlers import dashboard
from tests.fakes.served import served

WEB = Path(dashboard.__file__).parents[1] / "web"
VENDOR = WEB / "vendor"
# total compressed size of all files, including the chart and terminal libraries
PAGE_BYTES_MAX = 250 * 1024


async def test_every_dashboard_path_serves_the_index_page_with_a_strict_content_security_policy() -> (
    None
):
    async with served() as api:
        async with api.client.get("/", allow_redirects=False) as response:
            assert response.status == 302 and response.headers["Location"] == "/ui/"
        for path in ("/ui/", "/ui/jobs/shop", "/ui/tasks/shop.web.0", "/ui/..%2fapp.py"):
            async with api.client.get(path) as response:
                assert response.status == 200 and response.content_type == "text/html"
                policy = response.headers["Content-Security-Policy"]
                assert "script-src 'self';" in policy and "default-src 'none'" in policy
                assert "unsafe" not in policy
                assert response.headers["Cache-Control"] == "no-cache"
                text = await response.text()
                assert "make_app" not in text and "<script>" not in text


async def test_assets_referenced_by_index_page_exist_and_are_immutable() -> None:
    async with served() as api:
        async with api.client.get("/ui/") as response:
            names = re.findall(r'(?:src|href)="([^"]+)"', await response.text())
        assert len(names) > 20
        for name in names:
            async with api.client.get(name) as response:
                assert response.status == 200, name
                assert "immutable" in response.headers["Cache-Control"]
        # A page loaded from an earlier release gets the current version of the file, marked as not
        # cacheable.
        async with api.client.get("/ui/@0123456789abcdef/vendor/xterm.js") as response:
            assert response.status == 200 and response.headers["Cache-Control"] == "no-cache"
        async with api.client.get("/ui/@0123456789abcdef/secret.js") as response:
            assert response.status == 404


async def test_dashboard_stays_within_its_size_budget() -> None:
    total = 0
    async with served() as api:
        for file in WEB.rglob("*"):
            if file.suffix not in (".js", ".css", ".svg"):
                continue
            path = f"/ui/@/{file.relative_to(WEB)}".replace("@", "@0123456789abcdef")
            async with api.client.get(path, headers={"Accept-Encoding": "gzip"}) as response:
                total += int(response.headers["Content-Length"])
    assert total <= PAGE_BYTES_MAX


def test_dashboard_loads_no_external_resources() -> None:
    for file in (*WEB.rglob("*.js"), *WEB.rglob("*.css"), WEB / "index.html"):
        if file.parent == VENDOR:
            continue
        text = file.read_text()
        found = re.findall(r"""(?:import|from|src=|url\()\s*["'(]?(?:https?:)?//[^"')]+""", text)
        assert not found, (file.name, found)


def _recorded() -> list[tuple[str, str]]:
    rows = re.findall(
        r"^\| `([^`]+)` \|.*\| `([0-9a-f]{64})` \|$", (VENDOR / "README.md").read_text(), re.M
    )
    return [(name, digest) for name, digest in rows]


def test_every_vendored_file_is_listed_in_the_readme() -> None:
    files = {path.name for path in VENDOR.iterdir() if path.suffix in (".js", ".css")}
    assert files == {name for name, _ in _recorded()}


@pytest.mark.parametrize(("name", "digest"), _recorded())
def test_vendored_files_match_their_recorded_checksums(name: str, digest: str) -> None:
    assert hashlib.sha256((VENDOR / name).read_bytes()).hexdigest() == digest, (
        "scripts/tools/vendor"
    )
