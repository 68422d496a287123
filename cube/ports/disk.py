from typing import Protocol


class Disk(Protocol):
    """Storage for small files in the node's data directory.

    Files are always replaced as a whole. Names are relative paths and must not contain `..`.
    """

    def read(self, name: str) -> bytes | None:
        """Return the contents written by the last completed replace(), or None if there is no file.

        Raise Unavailable on I/O errors.
        """
        ...

    def replace(self, name: str, data: bytes) -> None:
        """Replace the file atomically and durably, with mode 0600.

        After a crash, the file has either the old or the new contents in full. Before returning,
        the data is written, fsynced and renamed, and the directory is fsynced.
        """
        ...

    def delete(self, name: str) -> None:
        """Delete the file if it exists."""
        ...
