"""Resource amounts that tasks request and nodes offer. All are integers, so sums are exact."""

import msgspec

# The attribute and value that a driver reports when there is too little disk space for more tasks.
DISK_FACT = "disk"
DISK_SHORT = "short"


class Resources(msgspec.Struct, frozen=True, gc=False, omit_defaults=True):
    """An amount of CPU (in millicores), memory and disk (both in bytes).

    The `assumed` amounts stand in for reservations that a job does not make. They guide placement
    and set a task's share of a busy node, but they take no room.

    Subtraction may produce negative amounts.
    """

    cpu_milli: int = 0
    memory_bytes: int = 0
    disk_bytes: int = 0
    assumed_cpu_milli: int = 0
    assumed_memory_bytes: int = 0

    @property
    def expected(self) -> Resources:
        """Return the reserved and the assumed amounts together, as one reservation."""
        return Resources(
            self.cpu_milli + self.assumed_cpu_milli,
            self.memory_bytes + self.assumed_memory_bytes,
            self.disk_bytes,
        )

    def __add__(self, other: Resources) -> Resources:
        return Resources(
            self.cpu_milli + other.cpu_milli,
            self.memory_bytes + other.memory_bytes,
            self.disk_bytes + other.disk_bytes,
            self.assumed_cpu_milli + other.assumed_cpu_milli,
            self.assumed_memory_bytes + other.assumed_memory_bytes,
        )

    def __sub__(self, other: Resources) -> Resources:
        return Resources(
            self.cpu_milli - other.cpu_milli,
            self.memory_bytes - other.memory_bytes,
            self.disk_bytes - other.disk_bytes,
            self.assumed_cpu_milli - other.assumed_cpu_milli,
            self.assumed_memory_bytes - other.assumed_memory_bytes,
        )

    def fits_in(self, free: Resources) -> bool:
        """Return True if `free` covers every requested resource. Zero requests always fit."""
        return (
            (self.cpu_milli <= free.cpu_milli or self.cpu_milli == 0)
            and (self.memory_bytes <= free.memory_bytes or self.memory_bytes == 0)
            and (self.disk_bytes <= free.disk_bytes or self.disk_bytes == 0)
        )


NOTHING = Resources()
# The resources of a task whose job file reserves nothing.
ASSUMED = Resources(assumed_cpu_milli=100, assumed_memory_bytes=64 << 20)
