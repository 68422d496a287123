"""Tests that job validation and a real engine agree on which specs to reject or accept."""

import contextlib
from typing import Any

import docker.errors
import pytest

from tests.contract.docker_rig import connect
from tests.support.engine_refusals import ACCEPTED, REFUSED, REFUSED_AT_START

pytestmark = pytest.mark.docker


def is_accepted(client: Any, body: dict[str, Any], *, starts: bool = False) -> bool:
    command = {} if "Entrypoint" in body else {"Cmd": ["true"]}
    container_id = ""
    try:
        container_id = client.create_container_from_config(
            {"Image": "busybox", **command, **body}, None
        )["Id"]
        if starts:
            client.start(container_id)
    except docker.errors.APIError:
        return False
    else:
        return True
    finally:
        if container_id:
            with contextlib.suppress(docker.errors.NotFound):
                client.remove_container(container_id, force=True, v=True)


def test_engine_rejects_the_same_specs_as_job_validation(docker_host: str) -> None:
    with connect(docker_host) as client:
        assert [lines for lines, _, _, body in REFUSED if is_accepted(client, body)] == []
        late = [row[0] for row in REFUSED_AT_START if is_accepted(client, row[3], starts=True)]
        assert late == []
        assert [lines for lines, body in ACCEPTED if not is_accepted(client, body)] == []
