"""Tests of the helpers that the Docker contract tests share."""

import secrets
from unittest.mock import Mock

from tests.contract.docker_rig import started_pids


async def test_started_pids_is_empty_if_container_exits_just_after_it_was_inspected() -> None:
    rig = Mock(patience_s=10.0)
    rig.client.inspect_container.side_effect = [
        {"HostConfig": {"Init": True}, "State": {"Running": is_running}}
        for is_running in (True, False)
    ]
    assert await started_pids(rig, secrets.token_hex(32)) == []
