"""Tools that others wrote, against the cluster as a registry: skopeo, and a Docker Engine with its command
line. Each through the API's port, which wants a login, and through this host's, where reading is free."""

from __future__ import annotations

import asyncio
import gzip
import json
import os
import shutil
import tarfile
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from io import BytesIO
from pathlib import Path

import pytest

from cube.agent.registry import RegistryPort
from cube.config import Config
from cube.config.settings import ImagesSection
from cube.model import commands as c
from cube.model.images.manifests import OCI_INDEX
from cube.model.security.trust import TokenRole
from tests.fakes.blobs import FakeBlobs
from tests.fakes.served import Served, served
from tests.support.ports import free_port
from tests.support.pushing import Image, image, index
from tests.unit.api.passing import create_token, passed_on_access
from tests.unit.api.test_api_auth import IDS, bearer

TOOL_S = 60


@dataclass
class Shop:
    """A registry at `address`, tokens by role, and a place for files. `home`: where logins are kept."""

    api: Served
    address: str
    home: Path
    env: dict[str, str] = field(default_factory=dict)

    async def run(self, *words: str, code: int = 0, said: bytes = b"") -> str:
        """What the program prints, which exits so."""
        process = await asyncio.create_subprocess_exec(
            *words, stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT, env={**os.environ, **self.env},
        )  # fmt: skip
        async with asyncio.timeout(TOOL_S):
            out, _ = await process.communicate(said)
        assert process.returncode == code, out.decode()
        return out.decode()


def token(role: TokenRole) -> str:
    return bearer(IDS[role])["Authorization"].removeprefix("Bearer ")


@pytest.fixture(params=["api", "this host"])
async def shop(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Shop]:
    async with served(blobs=FakeBlobs(), access=passed_on_access()) as api:
        for role in TokenRole:
            api.world.do(create_token(role))
        port = RegistryPort(Config(images=ImagesSection(port=free_port())))
        await port.open(api.server.app)
        address = api.address if request.param == "api" else port.address()
        yield Shop(api, address, tmp_path, {"DOCKER_CONFIG": str(tmp_path / "docker")})
        await port.close()


def layer(name: str, text: bytes) -> bytes:
    """A tar file with one file."""
    file = BytesIO()
    with tarfile.open(fileobj=file, mode="w") as tar:
        entry = tarfile.TarInfo(name)
        entry.size = len(text)
        tar.addfile(entry, BytesIO(text))
    return file.getvalue()


def write_layout(directory: Path, whole: Image) -> None:
    """As OCI image layouts are. Source: opencontainers/image-spec, "Image Layout"."""
    blobs = directory / "blobs" / "sha256"
    blobs.mkdir(parents=True)

    def write(one: Image) -> None:
        (blobs / one.digest.removeprefix("sha256:")).write_bytes(one.data)
        for data in one.blobs:
            write(Image(data))
        for part in one.parts:
            write(part)

    write(whole)
    (directory / "oci-layout").write_text('{"imageLayoutVersion":"1.0.0"}')
    top = {"schemaVersion": 2, "mediaType": OCI_INDEX, "manifests": [whole.descriptor()]}
    (directory / "index.json").write_text(json.dumps(top))


async def test_skopeo_copies_lists_and_deletes(shop: Shop) -> None:
    if shutil.which("skopeo") is None:
        pytest.skip("skopeo is missing: apt-get install -y skopeo")

    async def skopeo(*words: str, code: int = 0) -> str:
        return await shop.run("skopeo", "--insecure-policy", *words, code=code)

    arm = image(gzip.compress(layer("arch", b"arm64")), arch="arm64")
    amd = image(gzip.compress(layer("arch", b"amd64")))
    write_layout(shop.home / "in", index(amd, arm))
    there = f"docker://{shop.address}/shop/web"
    writes = ("--creds", f"me:{token(TokenRole.DEPLOYER)}", "--tls-verify=false")
    reads = ("--creds", f"me:{token(TokenRole.VIEWER)}", "--tls-verify=false")
    into = ("--dest-creds", writes[1], "--dest-tls-verify=false")
    refused = await skopeo(
        "copy", "--all", f"oci:{shop.home}/in", f"{there}:1",
        "--dest-creds", reads[1], "--dest-tls-verify=false", code=1,
    )  # fmt: skip
    assert "requires a deployer's token" in refused
    await skopeo("copy", "--all", f"oci:{shop.home}/in", f"{there}:1", *into)
    await skopeo(
        "copy", "--src-creds", reads[1], "--src-tls-verify=false", f"{there}:1", f"{there}:2", *into
    )
    tags = json.loads(await skopeo("list-tags", *reads, there))
    assert tags["Tags"] == ["1", "2"]
    found = json.loads(await skopeo("inspect", *reads, f"{there}:1"))
    assert found["Architecture"] in ("amd64", "arm64")
    out = shop.home / "out"
    source = ("--src-creds", reads[1], "--src-tls-verify=false")
    await skopeo("copy", "--all", *source, f"{there}:1", f"dir:{out}")
    assert {arm.digest, amd.digest} <= {
        f"sha256:{name.name.removesuffix('.manifest.json')}" for name in out.glob("*.manifest.json")
    }
    await skopeo("delete", *writes, f"{there}:1")
    assert list(shop.api.world.state.repositories["shop/web"].tags) == ["2"]
    assert "unknown" in (await skopeo("inspect", *reads, f"{there}:1", code=1)).lower()


@pytest.mark.docker
async def test_docker_logs_in_pushes_and_pulls(shop: Shop, docker_host: str) -> None:
    if shutil.which("docker") is None:
        pytest.skip("docker's command line is missing: apt-get install -y docker.io")

    async def docker(*words: str, code: int = 0, said: bytes = b"") -> str:
        return await shop.run("docker", "-H", docker_host, *words, code=code, said=said)

    async def log_in(role: TokenRole, code: int = 0) -> str:
        words = ("login", "-u", "me", "--password-stdin", shop.address)
        return await docker(*words, code=code, said=token(role).encode())

    is_free = shop.address != shop.api.address
    name = f"{shop.address}/shop/web:1"
    await docker("import", "-", name, said=layer("file", os.urandom(3 << 20)))
    assert ("login" if is_free else "credentials") in await docker("push", name, code=1)
    await log_in(TokenRole.VIEWER)
    assert "requires a deployer's token" in await docker("push", name, code=1)
    await log_in(TokenRole.DEPLOYER)
    pushed = await docker("push", name)
    digest = shop.api.world.state.repositories["shop/web"].tags["1"]
    assert f"digest: {digest}" in pushed
    assert "Layer already exists" in await docker("push", name)
    await docker("logout", shop.address)
    await docker("rmi", name)
    by_digest = f"{shop.address}/shop/web@{digest}"
    if not is_free:
        await docker("pull", by_digest, code=1)
        await log_in(TokenRole.VIEWER)
    for wanted in (by_digest, name):
        assert f"Digest: {digest}" in await docker("pull", wanted)
    await docker("rmi", name)
    shop.api.world.do(c.RemoveToken(IDS[TokenRole.VIEWER]))
    await log_in(TokenRole.VIEWER, code=1)
