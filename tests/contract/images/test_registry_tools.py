"""Tests for the cluster's registry with third-party clients: skopeo and the Docker CLI.

Each client is tested against the API port and the loopback port. Both require a login.
"""

import asyncio
import gzip
import json
import os
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from cube.agent.registry import RegistryPort
from cube.config import Config
from cube.config.settings import ImagesSection
from cube.model import commands as c
from cube.model.images.manifests import OCI_INDEX
from cube.model.security.trust import ApiToken, TokenRole, format_api_token, secret_hash
from tests.fakes.blobs import FakeBlobs
from tests.fakes.served import Served, served
from tests.support.api.auth import IDS, bearer
from tests.support.images.registry_tools import layer
from tests.support.ports import free_port
from tests.support.programs import require
from tests.support.pushing import Image, image, index
from tests.unit.api.passing import create_token, forwarding_access

TOOL_TIMEOUT_S = 60


@dataclass
class RegistryUnderTest:
    """A test registry at `address`, with a directory `home` for files and client logins."""

    api: Served
    address: str
    home: Path
    env: dict[str, str] = field(default_factory=dict)

    async def run(self, *argv: str, code: int = 0, stdin: bytes = b"") -> str:
        """Run the program, assert that it exits with `code`, and return its output."""
        process = await asyncio.create_subprocess_exec(
            *argv,
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
            env={**os.environ, **self.env},
        )
        async with asyncio.timeout(TOOL_TIMEOUT_S):
            out, _ = await process.communicate(stdin)
        assert process.returncode == code, out.decode()
        return out.decode()


def token(role: TokenRole) -> str:
    return bearer(IDS[role])["Authorization"].removeprefix("Bearer ")


@pytest.fixture(params=["api", "this host"])
async def shop(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[RegistryUnderTest]:
    async with served(blobs=FakeBlobs(), access=forwarding_access()) as api:
        for role in TokenRole:
            api.world.do(create_token(role))
        port = RegistryPort(Config(images=ImagesSection(port=free_port())))
        await port.open(api.server.app)
        address = api.address if request.param == "api" else port.address()
        yield RegistryUnderTest(api, address, tmp_path, {"DOCKER_CONFIG": str(tmp_path / "docker")})
        await port.close()


def write_layout(directory: Path, whole: Image) -> None:
    """Write the image to the directory as an OCI image layout.

    Source: opencontainers/image-spec, "Image Layout".
    """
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


async def test_skopeo_can_copy_list_and_delete_images(shop: RegistryUnderTest) -> None:
    require("skopeo")

    async def skopeo(*argv: str, code: int = 0) -> str:
        return await shop.run("skopeo", "--insecure-policy", *argv, code=code)

    arm = image(gzip.compress(layer("arch", b"arm64")), arch="arm64")
    amd = image(gzip.compress(layer("arch", b"amd64")))
    write_layout(shop.home / "in", index(amd, arm))
    repository = f"docker://{shop.address}/shop/web"
    writes = ("--creds", f"me:{token(TokenRole.DEPLOYER)}", "--tls-verify=false")
    reads = ("--creds", f"me:{token(TokenRole.VIEWER)}", "--tls-verify=false")
    into = ("--dest-creds", writes[1], "--dest-tls-verify=false")
    refused = await skopeo(
        "copy",
        "--all",
        f"oci:{shop.home}/in",
        f"{repository}:1",
        "--dest-creds",
        reads[1],
        "--dest-tls-verify=false",
        code=1,
    )
    assert "requires a deployer's token" in refused
    await skopeo("copy", "--all", f"oci:{shop.home}/in", f"{repository}:1", *into)
    assert json.loads(await skopeo("list-tags", *reads, repository))["Tags"] == ["1"]
    assert "403" in await skopeo("inspect", *reads, f"{repository}:1", code=1)
    reads = writes
    await skopeo(
        "copy",
        "--src-creds",
        reads[1],
        "--src-tls-verify=false",
        f"{repository}:1",
        f"{repository}:2",
        *into,
    )
    tags = json.loads(await skopeo("list-tags", *reads, repository))
    assert tags["Tags"] == ["1", "2"]
    found = json.loads(await skopeo("inspect", *reads, f"{repository}:1"))
    assert found["Architecture"] in ("amd64", "arm64")
    out = shop.home / "out"
    source = ("--src-creds", reads[1], "--src-tls-verify=false")
    await skopeo("copy", "--all", *source, f"{repository}:1", f"dir:{out}")
    assert {arm.digest, amd.digest} <= {
        f"sha256:{name.name.removesuffix('.manifest.json')}" for name in out.glob("*.manifest.json")
    }
    await skopeo("delete", *writes, f"{repository}:1")
    assert list(shop.api.world.state.repositories["shop/web"].tags) == ["2"]
    assert "unknown" in (await skopeo("inspect", *reads, f"{repository}:1", code=1)).lower()


@pytest.mark.docker
async def test_docker_cli_can_log_in_push_and_pull(
    shop: RegistryUnderTest, docker_host: str
) -> None:
    require("docker")

    async def docker(*argv: str, code: int = 0, stdin: bytes = b"") -> str:
        return await shop.run("docker", "-H", docker_host, *argv, code=code, stdin=stdin)

    async def log_in(role: TokenRole, code: int = 0) -> str:
        argv = ("login", "-u", "me", "--password-stdin", shop.address)
        return await docker(*argv, code=code, stdin=token(role).encode())

    name = f"{shop.address}/shop/web:1"
    await docker("import", "-", name, stdin=layer("file", os.urandom(3 << 20)))
    assert "credentials" in await docker("push", name, code=1)
    await log_in(TokenRole.VIEWER)
    refusal = await docker("push", name, code=1)  # Engine 26 shows only the status
    assert "requires a deployer's token" in refusal or "403 Forbidden" in refusal
    await log_in(TokenRole.DEPLOYER)
    pushed = await docker("push", name)
    digest = shop.api.world.state.repositories["shop/web"].tags["1"]
    assert f"digest: {digest}" in pushed
    assert "Layer already exists" in await docker("push", name)
    # When an application pushes an image, the registry also checks the layers against the image's
    # configuration.
    limited = ApiToken("000000aa", b"s" * 32)
    secret = secret_hash(limited.secret)
    shop.api.world.do(c.CreateToken(limited.id, secret, TokenRole.DEPLOYER, app="bank"))
    password = format_api_token(limited).encode()
    await docker("login", "-u", "me", "--password-stdin", shop.address, stdin=password)
    await docker("tag", name, f"{shop.address}/bank/web:1")
    assert "Layer already exists" not in await docker("push", f"{shop.address}/bank/web:1")
    await docker("rmi", f"{shop.address}/bank/web:1")
    await docker("logout", shop.address)
    await docker("rmi", name)
    by_digest = f"{shop.address}/shop/web@{digest}"
    await docker("pull", by_digest, code=1)
    await log_in(TokenRole.VIEWER)
    await docker("pull", by_digest, code=1)
    await log_in(TokenRole.DEPLOYER)
    for wanted in (by_digest, name):
        assert f"Digest: {digest}" in await docker("pull", wanted)
    await docker("rmi", name)
    shop.api.world.do(c.RemoveToken(IDS[TokenRole.VIEWER]))
    await log_in(TokenRole.VIEWER, code=1)
