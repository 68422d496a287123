"""Builders for the tests of a streaming standby."""

from unittest.mock import AsyncMock, Mock

from cube.postgres.core.servers import Server

# Those of the official image of PostgreSQL 15.
_SETTINGS = {
    "data_directory": "/var/lib/postgresql/data",
    "fsync": "on",
    "hba_file": "/var/lib/postgresql/data/pg_hba.conf",
    "max_replication_slots": "10",
    "max_wal_senders": "10",
    "port": "5432",
    "server_version_num": "150018",
    "synchronous_commit": "on",
    "synchronous_standby_names": "",
    "wal_level": "replica",
}


def server(**settings: str) -> Server:
    return Server(system_id="1", settings=_SETTINGS | settings, owner="999:999")


def health(*, has_fault: bool = False) -> Mock:
    """Return a stand-in for the HealthLoop."""
    return Mock(has_fault=AsyncMock(return_value=has_fault))
