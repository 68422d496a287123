"""Tests for choosing which registry credentials to send when requesting an image."""

import contextlib
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from cube.drivers.docker import images
from cube.model.errors import DriverFailed
from cube.model.images.references import canonical

HUB_LOGIN = json.dumps({"auths": {"https://index.docker.io/v1/": {"auth": "YWRhOnMz"}}})


@pytest.mark.parametrize("login", ["", HUB_LOGIN], ids=["host", "secret"])
@pytest.mark.parametrize(
    ("image", "is_hub"),
    [
        ("ada/web:1", True),
        ("web:RC1", True),
        ("docker.io/ada/web", True),
        ("LOCALHOST/web", False),
        ("Node1/ada/web:1", False),
        ("docker.io.example/web", False),
    ],
)
async def test_docker_hub_login_is_sent_only_for_docker_hub_images(
    image: str, is_hub: bool, login: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (tmp_path / "config.json").write_text(HUB_LOGIN)
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    sent: list[dict[str, str]] = []

    def request(*_args: object, headers: dict[str, str], **_options: object) -> None:
        sent.append(headers)
        raise DriverFailed("engine_down", "no engine", transient=True)

    async def call(work: Callable[[Any], str]) -> str:
        return work(mock.Mock(get=request))

    monkeypatch.setattr(images, "open_stream", request)
    manager = images.Images(mock.Mock(call=call), mock.Mock(data_dir=""), mock.Mock())
    with contextlib.suppress(DriverFailed):
        await manager.digest_of(image, login)
    with contextlib.suppress(DriverFailed):
        await images._run_pull(mock.Mock(), images.Pull(image, "", login))
    assert sum("X-Registry-Auth" in headers for headers in sent) == (2 if is_hub else 0)
    assert canonical(image).startswith("docker.io/") == is_hub
