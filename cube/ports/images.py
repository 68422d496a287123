"""The interface for managing images in a node's container engine."""

from collections.abc import Callable, Collection, Sequence
from typing import Protocol, runtime_checkable

from cube.model.images.references import ImagePulled, ImageSeen


@runtime_checkable
class ImageStore(Protocol):
    """An optional extension of cube.ports.driver.Driver for drivers whose tasks run images.

    Every method has a timeout and raises only DriverFailed.
    """

    def report_pulls(self, on_pulled: Callable[[ImagePulled], None]) -> None:
        """Register a callback that runs whenever a pull by this driver adds a name to an image.

        The callback runs on this event loop before prepare() returns. It does not run if the image
        already had the name. A cancelled or interrupted pull may have completed without being
        reported.
        """
        ...

    async def images(self, expected: Collection[str] = ()) -> list[ImageSeen]:
        """Return all of the engine's images, including those that Cube did not pull, sorted by id.

        The ids in `expected` are looked up one by one if the engine leaves them out of its list.
        """
        ...

    async def digest_of(self, image: str, login: str, *, is_anonymous: bool = False) -> str:
        """Return the digest that the image's tag currently points to, without pulling the image.

        `login` holds the registry credentials (see the Launch class); if it is empty, the host's
        credentials are used. If `is_anonymous` is True, no credentials are used.
        """
        ...

    async def platforms_of(
        self, image: str, login: str, *, is_anonymous: bool = False
    ) -> tuple[str, ...]:
        """Return the platforms that the image's registry has for it. See digest_of()."""
        ...

    async def remove_image(self, image_id: str, names: Sequence[str]) -> bool:
        """Remove the image if it has exactly the given names.

        Return False if the image does not exist. Names use the same format as in images().

        Raise DriverFailed with the code "image_in_use" if a container or another image needs the
        image, or with "image_renamed" if its names differ. In both cases the image is kept. If a
        container starts using the image during the call, some of the image's names may still be
        removed.
        """
        ...
