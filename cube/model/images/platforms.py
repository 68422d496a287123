"""Decide which images a processor can run.

A platform is written as in `docker --platform`, such as linux/amd64 or linux/arm/v7. The spellings
and the rules follow containerd's `platforms` package (`Normalize` and `Only`).
"""

import re
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from cube.model.units import listed

PLATFORM = re.compile(r"(linux/)?(?!linux$|windows\b|darwin\b)[a-z0-9_-]{1,32}(/[a-z0-9.]{1,8})?")
# The Docker driver's attribute that lists the platforms for which the host has an emulator.
EMULATES = "emulates"
PLATFORMS_SHOWN = 6

_SYSTEMS = ("linux", "windows", "darwin", "freebsd", "wasi", "wasip1")
_SPELLINGS = {
    "x86_64": "amd64",
    "x86-64": "amd64",
    "amd64/v1": "amd64",
    "aarch64": "arm64",
    "aarch64/v8": "arm64",
    "arm64/8": "arm64",
    "arm64/v8": "arm64",
    "i386": "386",
    "i686": "386",
    "arm": "arm/v7",
    "armhf": "arm/v7",
    "armv7l": "arm/v7",
    "armv8l": "arm/v8",
    "armel": "arm/v6",
    "armv6l": "arm/v6",
    "loongarch64": "loong64",
}
_PREDECESSORS = {"amd64": "386", "arm64": "arm"}  # the 32-bit architectures that these also run


class Processor(NamedTuple):
    """A node's own platform, or "" if it is unknown, and the platforms that the node emulates."""

    native: str
    emulated: tuple[str, ...] = ()

    def can_run(self, platform: str, *, may_emulate: bool = False) -> bool:
        hosts = (self.native, *(self.emulated if may_emulate else ()))
        return not self.native or any(runs_on(platform, host) for host in hosts)


def processor_of(engine: Mapping[str, str], architecture: str = "") -> Processor:
    """Describe a node, given its Docker driver's attributes and its `node.arch`.

    The engine's architecture counts, because the engine may be in a virtual machine. It is unknown
    while the engine is down.
    """
    emulated = tuple(filter(None, engine.get(EMULATES, "").split(",")))
    return Processor(normalized(engine.get("arch") or architecture), emulated)


def normalized(text: str) -> str:
    """Return the usual spelling of a platform or of `uname -m`, such as linux/arm64 for aarch64."""
    system, _, rest = text.partition("/")
    if system not in _SYSTEMS:
        system = "linux"
        rest = text
    return f"{system}/{_SPELLINGS.get(rest, rest)}" if rest else ""


def architecture_of(platform: str) -> str:
    """Return a platform's architecture without its variant, such as arm for linux/arm/v7."""
    return _parts(platform)[1]


def _parts(platform: str) -> tuple[str, str, str]:
    system, _, rest = normalized(platform).partition("/")
    architecture, _, variant = rest.partition("/")
    return system, architecture, variant


def runs_on(image: str, host: str) -> bool:
    """Return True if a processor of the platform `host` can run an image for the platform `image`.

    Nodes do not report levels such as amd64/v3, so only the variants of 32-bit ARM are compared.
    """
    (system, architecture, variant), (host_system, own, own_variant) = _parts(image), _parts(host)
    if architecture == own == "arm" and variant > own_variant:
        return False
    return system == host_system and architecture in (own, _PREDECESSORS.get(own))


def mismatch(platforms: Iterable[str], wanted: str, processor: Processor) -> str:
    """Return the reason why a node cannot run an image, or "" if it can.

    `platforms` lists the image's platforms, and is empty if they are unknown. `wanted` is the
    platform that the job requires, if any. Emulation is slow, so it is used only on request.
    """
    offered = sorted({normalized(one) for one in platforms})
    subject = f"the image is for {listed(offered, PLATFORMS_SHOWN)}" if offered else ""
    if wanted:
        if offered and not any(runs_on(one, wanted) for one in offered):
            return f"{subject}, but the job requires {normalized(wanted)}"
        if processor.can_run(wanted, may_emulate=True):
            return ""
        return (
            f"the job requires {normalized(wanted)}, but the node is {processor.native} and has no "
            "emulator for it"
        )
    if not offered or any(map(processor.can_run, offered)):
        return ""
    return f"{subject}, but the node is {processor.native}"
