"""The interface for managing named volumes on a node's disk."""

from __future__ import annotations

from typing import Protocol, runtime_checkable


@runtime_checkable
class VolumeStore(Protocol):
    """An optional extension of cube.ports.driver.Driver for drivers that mount named volumes.

    Every method has a timeout and raises only DriverFailed.
    """

    async def volume_names(self) -> list[str]:
        """Return the sorted names of the volumes that this cluster's tasks created on this node.

        Pre-existing volumes that tasks merely use are not included.
        """
        ...

    async def remove_volume(self, name: str) -> bool:
        """Delete a volume and its data. Return False if this cluster created no such volume.

        Raise DriverFailed "volume_in_use" if any container uses the volume, even a stopped
        container.
        """
        ...
