"""Helpers for naming, permission checks and progress, shared by all methods of pushing an image."""

import sys
import time

from cube.cli.exits import USAGE, CommandError, clean
from cube.cli.output import note
from cube.cli.waiting.progress import SILENCE_S_MAX
from cube.client.registry import ClusterRegistry
from cube.client.registry_port import Passed
from cube.model.images.references import split_registry
from cube.model.images.repository import split_own
from cube.model.units import format_size, plural

PROGRESS_BYTES_MIN = 1 << 20  # smaller uploads finish too quickly to need a progress display


def cluster_image_name(image: str) -> tuple[str, str]:
    """Return an image's repository and tag in the cluster.

    Raise CommandError if the name is invalid or refers to an external registry.
    """
    found = split_own(image)
    if found is None:
        name = image.partition("@")[0]
        registry, rest = split_registry(name)
        rest = rest.removeprefix("library/")
        if registry and rest and split_own(rest) is not None:
            why = f"{registry} is a registry; cluster image names must not include a registry"
            hint = f"docker tag {image} {rest} && cube image push {rest}"
            raise CommandError(USAGE, f"{image} is not a valid name for a cluster image", why, hint)
        why = "expected lower-case letters, digits and . _ - in components separated by /, followed by :TAG"
        lower = image.lower()
        hint = f"cube image push {lower if split_own(lower) else 'shop/web:1'}"
        raise CommandError(USAGE, f"invalid image name: {image!r}", why, hint)
    repository, reference = found
    if ":" in reference:
        raise CommandError(
            USAGE,
            f"images must be pushed by tag, not by digest: {image}",
            hint="cube image push NAME:TAG",
        )
    return repository, reference


def check_rights(registry: ClusterRegistry, repository: str) -> None:
    """Check that the agents accept images and that the user has permission to push.

    Call this before starting a long upload.
    """
    registry.check()
    registry.check_push(repository)


def print_push_summary(image: str, passed: Passed) -> None:
    """Print how many layers were sent and how many the cluster already had."""
    layers = passed.layers
    sent = [size for digest, size in layers.items() if digest in passed.sent]
    existing = len(layers) - len(sent)
    if sent:
        text = f"sent {plural(len(sent), 'layer')} ({format_size(sum(sent))})"
        if existing:
            text += f", {plural(existing, 'layer')} already existed"
    elif not layers and passed.sent:  # the pushed image is a multi-platform image
        text = f"sent {format_size(passed.sent_bytes)}"
    else:
        text = "all layers already existed"
    note(f"pushed {image}: {text}" + ("" if passed.warning else "; stored on two nodes"))
    if passed.warning:
        note(f"warning: {passed.warning}")


class Progress:
    """A progress display for a push.

    On a terminal it updates a single line. Otherwise it prints one per layer, and at intervals.
    """

    def __init__(self, image: str, layers: int = 0, unit: str = "layer") -> None:
        self._unit = unit
        self._image = image
        self._layers = layers
        self._total_bytes = 0
        self._is_terminal = sys.stderr.isatty()
        self._last = ""
        self._done = -1
        self._shown_at = 0.0

    def expect(self, layers: int, total_bytes: int = 0) -> None:
        """Set the expected number of layers and bytes.

        `total_bytes` is 0 if the size is unknown because layers are compressed during the upload.
        """
        self._layers = layers
        self._total_bytes = total_bytes

    def show(self, passed: Passed) -> None:
        if passed.sent_bytes < PROGRESS_BYTES_MIN:
            return
        # An image's config looks like a layer, so the count can be one too high.
        done = min(len(passed.sent | passed.there), max(self._layers - 1, 0))
        is_due = done != self._done or time.monotonic() - self._shown_at >= SILENCE_S_MAX
        if not (self._is_terminal or is_due):
            return
        self._done = done
        self._shown_at = time.monotonic()
        size = format_size(passed.sent_bytes)
        of = f"of {format_size(self._total_bytes)}" if self._total_bytes else "sent"
        text = f"{self._image}  {done} of {plural(self._layers, self._unit)}, {size} {of}"
        if not self._is_terminal:
            note(f"  {text}")
        elif text != self._last:
            self._last = text
            sys.stderr.write(f"\r{clean(text)}\x1b[K")
            sys.stderr.flush()

    def clear(self) -> None:
        if self._last:
            sys.stderr.write("\r\x1b[K")
            sys.stderr.flush()
