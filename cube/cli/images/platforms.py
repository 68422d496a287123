"""Choose the platforms that `cube run --build` builds for, and notice images that no node can run."""

import re
from collections import Counter
from collections.abc import Collection, Sequence
from typing import NamedTuple

from cube.cli.images import engine
from cube.cli.output import note
from cube.client.client import Client
from cube.client.errors import ApiProblem
from cube.model.attributes import matches
from cube.model.images.platforms import (
    PLATFORMS_SHOWN,
    Processor,
    mismatch,
    normalized,
    processor_of,
    runs_on,
)
from cube.model.job import DriverName, GroupSpec
from cube.model.units import listed
from cube.model.views.nodes import NodeView

_CONTAINERD_STORE = "io.containerd.snapshotter"
_BUILDX_PLATFORMS = re.compile(r"^Platforms:(.*)$", re.MULTILINE)


class Builder(NamedTuple):
    """The abilities of the engine that builds.

    `native` is its own platform, and `emulated` lists the others whose programs it is known to run.
    `holds_several` is True if it can build and store several platforms under one name.
    """

    native: str
    emulated: tuple[str, ...] = ()
    holds_several: bool = False

    def can_run(self, platform: str) -> bool:
        return Processor(self.native, self.emulated).can_run(platform, may_emulate=True)


def find_builder() -> Builder:
    """Ask the local `docker` what it can build. An engine that does not say counts as able."""
    info = engine.docker("info", "--format", "{{.Architecture}} {{.DriverStatus}}").stdout
    buildx = engine.docker("buildx", "inspect")
    lines = _BUILDX_PLATFORMS.findall(buildx.stdout)
    emulated = tuple(one.strip(" *") for line in lines for one in line.split(","))
    holds_several = _CONTAINERD_STORE in info and not buildx.returncode
    return Builder(normalized(info.partition(" ")[0].strip()), emulated, holds_several)


def processor(node: NodeView) -> Processor:
    docker = node.drivers.get(DriverName.DOCKER)
    return processor_of(docker.attributes if docker else {}, node.attributes.get("node.arch", ""))


def nodes_for(groups: Sequence[GroupSpec], nodes: Sequence[NodeView]) -> list[NodeView]:
    """Return the nodes that may run one of the groups, or all nodes with Docker if there are none."""
    usable = [
        node
        for node in nodes
        if DriverName.DOCKER in node.drivers and node.status != "left" and processor(node).native
    ]
    return [node for node in usable if any(_suits(node, one) for one in groups)] or usable


def _suits(node: NodeView, group: GroupSpec) -> bool:
    attributes = {
        **node.attributes,
        **{f"node.labels.{key}": value for key, value in node.labels.items()},
        "node.id": node.id,
        "node.name": node.name,
    }
    return all(
        matches(attributes.get(one.attribute), one.operator, one.value)
        for one in group.placement.constraints
        if not one.attribute.startswith("driver.")
    )


def choose(
    asked: Sequence[str], nodes: Sequence[NodeView], homes: Collection[str], builder: Builder
) -> list[str]:
    """Return the platforms to build an image for, or [] if nothing is known about the nodes.

    `asked` lists the platforms that the file names. `nodes` may run the image, and `homes` names
    those that have its tasks now. If the builder cannot serve all nodes, the homes come first,
    because tasks with volumes cannot leave them. Then comes what it can build, for the most nodes.
    """
    natives = Counter(processor(node).native for node in nodes)
    options = list(asked) or sorted(natives)
    if len(options) < 2 or (builder.holds_several and asked):
        return options
    at_home = Counter(processor(node).native for node in nodes if node.name in homes)

    def rank(platform: str) -> tuple[int | bool, ...]:
        def served(counts: Counter[str]) -> int:
            return sum(count for host, count in counts.items() if runs_on(platform, host))

        is_own = normalized(platform) in natives
        is_native = normalized(platform) == builder.native
        return served(at_home), is_own, builder.can_run(platform), served(natives), is_native

    best = max(options, key=rank)
    if not builder.holds_several:
        return [best]
    return [one for one in options if one == best or one in at_home or builder.can_run(one)]


def left_out(platforms: Sequence[str], nodes: Sequence[NodeView]) -> list[NodeView]:
    """Return the nodes that cannot run an image for these platforms without an emulator."""
    return [node for node in nodes if mismatch(platforms, "", processor(node))]


def warn_if_foreign(client: Client, image: str) -> None:
    """Print a warning if no node can run an image that has just been pushed."""
    try:
        platforms = [one for found in client.image(image).images[:1] for one in found.platforms]
        nodes = nodes_for((), client.nodes())
    except ApiProblem:  # the push has succeeded, and `cube run` warns too
        return
    if nodes and left_out(platforms, nodes) == nodes:
        natives = sorted({processor(node).native for node in nodes})
        note(
            f"warning: no node can run {image}: it is for {listed(platforms, PLATFORMS_SHOWN)}, and "
            f"the nodes are {listed(natives, PLATFORMS_SHOWN)}; build it with --platform {natives[0]}"
        )
