"""Helpers for contract/volumes/test_restic.py, which other tests use too."""

from cube.model.storage.repository import restic_environment
from cube.volumes.adapters.restic import Restic
from tests.contract.volumes.backup_rig import BackupRig
from tests.support.servers.s3 import CREDENTIALS, PASSWORD

AT_MS = 1_700_000_000_123


async def granted() -> bool:
    return True


def opened(
    node: BackupRig, address: str, password: str = PASSWORD, credentials: str = CREDENTIALS
) -> Restic:
    variables = restic_environment(address, password.encode(), credentials.encode())
    return Restic(node.toolbox, variables, bandwidth_bytes_per_s=1 << 30, claim=granted)
