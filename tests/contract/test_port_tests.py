"""Tests for the sockets with which a node tests a joining host's ports."""

import pytest
from aiohttp import web

from cube.agent.listening import ApiServer
from cube.config.settings import BindSection
from cube.ports.trust import AgentPorts
from cube.trust.adapters.port_tests import FIRST_BYTE, Answers, silent_ports
from tests.support.ports import free_ports

HOST = "127.0.0.1"


@pytest.mark.parametrize("name", [HOST, "localhost"])
async def test_ports_count_as_open_only_if_the_joining_host_itself_answers(name: str) -> None:
    at, answers = AgentPorts(name, *free_ports(3)), Answers(b"mine")
    bind = BindSection(address=HOST, http=at.http)
    server = ApiServer(web.Application(), bind, None, other_protocols={FIRST_BYTE: answers.admit})
    await server.open()
    try:
        with answers.listening(HOST, at.raft, at.gossip):
            assert await silent_ports(at, b"mine", own=HOST) == ()
            assert len(await silent_ports(at, b"hers", own=HOST)) == 4
    finally:
        await server.close()
