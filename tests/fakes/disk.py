"""An in-memory disk whose contents survive simulated restarts."""

from cube.model.errors import Unavailable


class FakeDisk:
    """A fake cube.ports.disk.Disk. Set `is_broken` to make writes fail as on a full disk."""

    def __init__(self) -> None:
        self.files: dict[str, bytes] = {}
        self.is_broken = False

    def read(self, name: str) -> bytes | None:
        return self.files.get(name)

    def replace(self, name: str, data: bytes) -> None:
        if self.is_broken:
            raise Unavailable("no space left on device")
        self.files[name] = data

    def delete(self, name: str) -> None:
        self.files.pop(name, None)
