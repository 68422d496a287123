"""Find out which nodes can run a submitted job's images.

The cluster knows the platforms of its own images. Registries are asked about the others, but only
if the nodes have different architectures. A task with a volume stays on its first node, so the
scheduler must choose correctly at once. If a registry does not answer, the nodes find out when they
pull the image.
"""

import asyncio
import contextlib
from collections.abc import Mapping

from cube.api.call import Call
from cube.model.cluster import ClusterState
from cube.model.errors import DriverFailed
from cube.model.images.platforms import mismatch
from cube.model.images.repository import pushed_platforms
from cube.model.job import DriverName, GroupSpec, JobSpec
from cube.model.levels import NAMES_SHOWN_MAX
from cube.model.spelling import Spelling
from cube.model.units import listed

LOOKUP_TIMEOUT_S = 5.0  # for all images together

Platforms = Mapping[str, tuple[str, ...]]  # by image


async def look_up(call: Call, spec: JobSpec) -> dict[str, tuple[str, ...]]:
    """Return the platforms of the job's external images, as far as they are needed and to be had."""
    state = call.state
    natives = {node.processor.native for node in state.nodes.values()} - {""}
    # A viewer's plan must not make the node contact other servers.
    if len(natives) < 2 or call.is_viewer:
        return {}
    found: dict[str, tuple[str, ...]] = {}
    # An application's right to a secret has not been checked yet.
    is_anonymous = bool(call.identity.app)

    async def ask(group: GroupSpec) -> None:
        secret = "" if is_anonymous else group.docker.registry_secret
        with contextlib.suppress(DriverFailed):
            found[group.image] = await call.api.cluster.local_tasks.image_platforms(
                group.image, secret, is_anonymous=is_anonymous
            )

    groups = {one.image: one for one in spec.groups.values() if _is_unknown(state, spec, one)}
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(LOOKUP_TIMEOUT_S):
            await asyncio.gather(*map(ask, groups.values()))
    return {image: platforms for image, platforms in sorted(found.items()) if platforms}


def _is_unknown(state: ClusterState, spec: JobSpec, group: GroupSpec) -> bool:
    """Return True if the group's image may come from a registry, with platforms that may be new."""
    image = group.image
    policy = group.docker.pull
    if not image or policy == "never" or pushed_platforms(state.repositories, image):
        return False
    if state.is_own_name(image):
        return False
    job = state.job_named(spec.name)
    if job is None or policy == "always":
        return True
    return image not in job.versions[-1].platforms or image not in job.versions[-1].digests


def warnings(
    state: ClusterState, spec: JobSpec, external: Platforms, spelling: Spelling
) -> list[str]:
    """Return a `path: message` warning for each image that is ruled out by architecture.

    That concerns an image that no node can run, and one that is missing from some nodes although it
    should run on all.
    """
    nodes = [node for node in state.nodes.values() if DriverName.DOCKER in node.facts.drivers]
    messages = []
    for name, group in spec.groups.items():
        platforms = pushed_platforms(state.repositories, group.image) or external.get(
            group.image, ()
        )
        if not (platforms or group.docker.platform):
            continue
        by_reason: dict[str, list[str]] = {}
        for node in nodes:
            why = mismatch(platforms, group.docker.platform, node.processor)
            by_reason.setdefault(why, []).append(node.name)
        is_intended = not spec.is_everywhere(group) or group.docker.platform
        if by_reason.pop("", None) and is_intended:
            continue
        messages += [
            f"{spelling.group(name, 'image')}: {group.image} cannot run on "
            f"{listed(sorted(names), NAMES_SHOWN_MAX)}: {why}"
            for why, names in sorted(by_reason.items())
        ]
    return messages
