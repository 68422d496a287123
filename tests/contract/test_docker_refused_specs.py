"""What job files may not say since every engine refuses it: a real one does, and takes what is near."""

from __future__ import annotations

import contextlib
from typing import Any

import docker.errors
import pytest

from tests.contract.docker_rig import connect
from tests.support.engine_refusals import ACCEPTED, REFUSED, REFUSED_AT_START

pytestmark = pytest.mark.docker


def is_taken(client: Any, body: dict[str, Any], *, starts: bool = False) -> bool:
    command = {} if "Entrypoint" in body else {"Cmd": ["true"]}
    made = ""
    try:
        made = client.create_container_from_config({"Image": "busybox", **command, **body}, None)[
            "Id"
        ]
        if starts:
            client.start(made)
    except docker.errors.APIError:
        return False
    else:
        return True
    finally:
        if made:
            with contextlib.suppress(docker.errors.NotFound):
                client.remove_container(made, force=True, v=True)


def test_the_engine_refuses_what_validate_does(docker_host: str) -> None:
    with connect(docker_host) as client:
        assert [lines for lines, _, _, body in REFUSED if is_taken(client, body)] == []
        late = [row[0] for row in REFUSED_AT_START if is_taken(client, row[3], starts=True)]
        assert late == []
        assert [lines for lines, body in ACCEPTED if not is_taken(client, body)] == []
