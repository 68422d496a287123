"""Write a long history into a restic repository, far faster than restic could.

Source: "Repository Format" in restic's doc/design.rst.
"""

import base64
import datetime
import hashlib
import itertools
import json
import os
import struct
import subprocess
from pathlib import Path

from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.poly1305 import Poly1305

INDEX_BLOBS = 50_000  # restic begins a new index file after this many
TREE_BLOB = 1


class History:
    """A writer for the repository in `directory`. Call `index` after adding packs or snapshots."""

    def __init__(self, directory: Path, password: str) -> None:
        argv = "restic", "-r", str(directory), "--no-cache", "--no-lock", "cat", "masterkey"
        printed = subprocess.check_output(argv, env=os.environ | {"RESTIC_PASSWORD": password})
        key = json.loads(printed)
        self._secret = base64.b64decode(key["encrypt"])
        self._mac_k, self._mac_r = (base64.b64decode(key["mac"][part]) for part in "kr")
        self._directory = directory
        self._packs: list[dict[str, object]] = []

    def add_project(self, hours: int) -> None:
        """Add the hourly backups of a volume with a random name."""
        name = f"site{os.urandom(3).hex()}_files"
        tags = [f"volume:{name}@0123456789ab", f"bytes:{name}=4096", "keep:7d4w6m"]
        for hour in range(1, hours + 1):
            at = datetime.datetime.now(datetime.UTC) - datetime.timedelta(hours=hour)
            snapshot = {"time": at.isoformat(), "tree": self.add_pack(), "tags": tags}
            snapshot |= {"paths": [f"/volumes/{name}"], "hostname": "cube"}
            self._store("snapshots", self._seal(json.dumps(snapshot).encode()))

    def add_pack(self) -> str:
        """Add a pack with one directory that no snapshot uses. Return the blob's id."""
        node = {"name": os.urandom(8).hex(), "type": "file", "mode": 0o644, "content": []}
        tree = json.dumps({"nodes": [node]}).encode() + b"\n"
        digest = hashlib.sha256(tree)
        blob = self._seal(tree)
        header = self._seal(struct.pack("<BI", TREE_BLOB, len(blob)) + digest.digest())
        pack = self._store("data", blob + header + struct.pack("<I", len(header)))
        entry = {"id": digest.hexdigest(), "type": "tree", "offset": 0, "length": len(blob)}
        self._packs.append({"id": pack, "blobs": [entry]})
        return digest.hexdigest()

    def index(self, unmerged: int) -> None:
        """Index the new packs. The last `unmerged` get a file each, as after a backup."""
        merged = max(0, len(self._packs) - unmerged)
        files = list(itertools.batched(self._packs[:merged], INDEX_BLOBS, strict=False))
        files += [(pack,) for pack in self._packs[merged:]]
        for packs in files:
            self._store("index", self._seal(json.dumps({"packs": packs}).encode()))
        self._packs.clear()

    def _seal(self, plain: bytes) -> bytes:
        nonce = os.urandom(16)
        text = Cipher(algorithms.AES(self._secret), modes.CTR(nonce)).encryptor().update(plain)
        pad = Cipher(algorithms.AES(self._mac_k), modes.ECB()).encryptor().update(nonce)
        return nonce + text + Poly1305.generate_tag(self._mac_r + pad, text)

    def _store(self, kind: str, data: bytes) -> str:
        name = hashlib.sha256(data).hexdigest()
        folder = self._directory / kind / (name[:2] if kind == "data" else "")
        folder.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(data)
        return name
