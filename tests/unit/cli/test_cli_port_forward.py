"""Tests for the arguments of `cube port-forward`."""

import pytest

from cube.cli.commands.tasks.port_forward import parse_ports
from cube.cli.exits import USAGE, CommandError


def test_local_port_is_optional_and_the_remote_port_may_be_a_name() -> None:
    found = map(parse_ports, ["5432", "15432:5432", ":80", "0:http"])
    assert list(found) == [(None, "5432"), (15432, "5432"), (0, "80"), (0, "http")]


@pytest.mark.parametrize("text", ["", "0", "1:", "65536", "65536:80", "a:80", "1:2:3", "53/udp"])
def test_invalid_ports_are_a_usage_error(text: str) -> None:
    with pytest.raises(CommandError) as raised:
        parse_ports(text)
    assert raised.value.code == USAGE
