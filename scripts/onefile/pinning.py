"""Regenerate pins.txt, which lists the URL and sha256 of each package in the single-file build.

Python, its libraries and restic come from conda-forge and are listed here. Everything else comes
from PyPI, at the versions that the tests use (scripts/constraints.txt).
"""

from __future__ import annotations

import hashlib
import json
import re
import urllib.request
from pathlib import Path

HERE = Path(__file__).resolve().parent
CONSTRAINTS = HERE.parent / "constraints.txt"
PINS = HERE / "pins.txt"
CHANNEL = "https://conda.anaconda.org/conda-forge/linux-64"
INDEX = "https://pypi.org/simple"
TIMEOUT_S = 60
# Use the same minor version of Python as the tests, which run on Debian 12. `micromamba search
# python=3.11` lists newer builds and their required libraries.
LIBRARIES = (
    "python-3.11.17-h5f976f7_2_cpython",
    "openssl-3.5.9-h781a0a9_0",
    "libffi-3.7.0-h81df57d_1",
    "libzlib-1.3.2-h25fd6f3_3",
    "libgcc-15.3.0-h3363355_7",
    "libstdcxx-15.3.0-h934c35e_7",
    "restic-0.18.1-ha8f183a_0",
)
# Cube's runtime dependencies, including transitive ones.
PACKAGES = (
    "acme aiohappyeyeballs aiohttp aiosignal apprise attrs certifi cffi charset-normalizer click "
    "cronsim cryptography docker frozenlist google-crc32c google-re2 h11 idna immutables josepy "
    "markdown msgspec multidict numpy oauthlib prometheus-client propcache psutil pyopenssl pyrfc3339 "
    "pysyncobj pyyaml requests requests-oauthlib typing_extensions tzdata urllib3 wsproto yarl"
)
_WHEEL = re.compile(
    r"-(cp311-cp311|cp3\d+-abi3|py3-none|py2\.py3-none)-(any|.*manylinux.*x86_64)\.whl$"
)


def fetch(url: str, accept: str = "*/*") -> bytes:
    request = urllib.request.Request(url, headers={"Accept": accept})
    with urllib.request.urlopen(request, timeout=TIMEOUT_S) as response:
        data: bytes = response.read()
    return data


def _find(name: str, version: str) -> tuple[str, str]:
    """Return the URL and sha256 of the package's wheel, or of its source if it has no wheel."""
    page = json.loads(fetch(f"{INDEX}/{name}/", "application/vnd.pypi.simple.v1+json"))
    wheels = [
        file
        for file in page["files"]
        if _WHEEL.search(file["filename"]) and file["filename"].split("-")[1] == version
    ]
    source = [file for file in page["files"] if file["filename"].endswith(f"-{version}.tar.gz")]
    found = (wheels or source)[0]
    return found["url"].partition("#")[0], found["hashes"]["sha256"]


def write_pins() -> None:
    lines = []
    for build in LIBRARIES:
        url = f"{CHANNEL}/{build}.conda"
        name, version, _ = build.rsplit("-", 2)
        lines.append(f"{name} {version} {hashlib.sha256(fetch(url)).hexdigest()} {url}")
    pinned = dict(line.split("==") for line in CONSTRAINTS.read_text().splitlines() if "==" in line)
    versions = {name.lower().replace("_", "-"): version for name, version in pinned.items()}
    for name in PACKAGES.split():
        version = versions[name.replace("_", "-")]
        url, digest = _find(name.replace("_", "-"), version)
        lines.append(f"{name} {version} {digest} {url}")
    PINS.write_text("\n".join(lines) + "\n")
