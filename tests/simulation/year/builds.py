"""Simulated builds of the application, whose digests tell which release they contain."""

import asyncio
import contextlib
from collections.abc import Sequence

from cube.compose.preparation import Build
from cube.model.commands import PushImage
from cube.model.errors import CubeError
from cube.model.images.repository import Blob, PushedImage
from cube.model.launch import Launch
from tests.simulation.agent import Agent
from tests.simulation.cluster import Cluster
from tests.simulation.year.project import BUILT_IMAGE
from tests.simulation.year.terminal import Terminal

IMAGES_KEPT = 10
PUSH_TIMEOUT_S = 10.0
RETRY_S = 1.0


def release_of(launch: Launch) -> int:
    """Return the release of the application, or the major version of a database."""
    if launch.image == BUILT_IMAGE:
        return int(launch.image_digest.removeprefix("sha256:"))
    return int(launch.image.partition(":")[2])


class Builder:
    """A stand-in for the command line's `docker build` and push. It builds `release`."""

    def __init__(self, cluster: Cluster, terminal: Terminal) -> None:
        self._cluster = cluster
        self._terminal = terminal
        self.release = 0
        terminal.patch.setattr("cube.cli.images.build._build", self._build)
        terminal.patch.setattr("cube.cli.images.build._cluster_has_image", lambda *_: True)

    def _build(
        self, _settings: object, _files: object, _builds: Sequence[Build], _spec: object
    ) -> dict[str, str]:
        digest = f"sha256:{self.release:064d}"
        self._terminal.wait_for(lambda: self._push(digest))
        return {BUILT_IMAGE: digest}

    async def _push(self, digest: str) -> None:
        image = PushedImage(digest=digest, media_type="simulated", blobs=(Blob(digest, 1),))
        command = PushImage(BUILT_IMAGE, "latest", image, IMAGES_KEPT, is_build=True)

        async def propose(agent: Agent) -> None:
            await agent.node.proposer.propose(command)

        while True:
            for name in sorted(self._cluster.agents):
                with contextlib.suppress(CubeError):
                    return await self._cluster.ask(name, propose, PUSH_TIMEOUT_S)
            await asyncio.sleep(RETRY_S)
