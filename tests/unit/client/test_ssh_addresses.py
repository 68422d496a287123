"""Tests for ssh:// addresses: their syntax, ssh's command line, and their place in a context."""

import os
import tempfile
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from cube.cli.new_context import merged_addresses
from cube.cli.ssh_login import parse_config
from cube.cli.target import with_nodes
from cube.client.client import Client
from cube.client.contexts import Context
from cube.client.ssh import parse_destination
from tests.fakes.client import FakeClient

MACOS_SOCKET_PATH_BYTES = 104  # sun_path in sys/un.h, including the final NUL


@pytest.fixture(autouse=True)
def runtime_dir(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    with tempfile.TemporaryDirectory(dir="/tmp") as directory:
        monkeypatch.setenv("XDG_RUNTIME_DIR", directory)
        yield Path(directory)


@pytest.mark.parametrize(
    ("text", "url", "ending"),
    [
        ("web", "ssh://web", "-- web"),
        ("root@10.0.0.1", "ssh://root@10.0.0.1", "-l root -- 10.0.0.1"),
        ("ssh://ana@Web_1:2222/", "ssh://ana@Web_1:2222", "-l ana -p 2222 -- Web_1"),
        ("ana@corp.example@web", "ssh://ana@corp.example@web", "-l ana@corp.example -- web"),
        ("root@2001:db8::1", "ssh://root@[2001:db8::1]", "-l root -- 2001:db8::1"),
        ("[::1]:22", "ssh://[::1]:22", "-p 22 -- ::1"),
        ("ssh://web/7700", "ssh://web", "-- web"),
        ("ssh://web/7800", "ssh://web/127.0.0.1:7800", "-- web"),
        ("ssh://web/[::1]:7700", "ssh://web/[::1]:7700", "-- web"),
    ],
)
def test_destination_is_stored_as_a_url_and_passed_to_ssh(text: str, url: str, ending: str) -> None:
    destination = parse_destination(text)
    assert destination.url == parse_destination(url).url == url
    assert " ".join(destination.argv()).endswith(f"300 {ending}")


@pytest.mark.parametrize(
    "text",
    [
        *("", "ssh://", "root@", "@web", "web:", "web:0", "web:65536", "web:ssh", "[::1", "a b"),
        *("-oProxyCommand=id", "-l@web", "root@-web", "$(id)@web", "web;id", "[fe80::1%`id`]"),
        *("https://web", "web/path", "web/'$(id)':7700", "web\nx", "root:hunter2@web"),
    ],
)
def test_invalid_destination_is_rejected_without_showing_a_password(text: str) -> None:
    with pytest.raises(ValueError, match="ssh address") as error:
        parse_destination(text)
    assert "hunter2" not in str(error.value)


def control_dir() -> str:
    (path,) = (word for word in parse_destination("w" * 200).argv() if "ControlPath=" in word)
    # ssh expands %C to 40 characters, and first binds a name with 17 more.
    longest = path.removeprefix("ControlPath=").replace("%C", "c" * 40) + "r" * 17
    assert len(longest) < MACOS_SOCKET_PATH_BYTES
    return os.path.dirname(longest)


def test_control_sockets_lie_in_a_private_directory(runtime_dir: Path) -> None:
    assert control_dir() == f"{runtime_dir}/cube-ssh"
    assert os.stat(control_dir()).st_mode & 0o777 == 0o700


@pytest.mark.parametrize("fault", ["open to others", "a link", "too long", "has a space"])
def test_unsuitable_directory_is_not_used_for_control_sockets(
    fault: str, runtime_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Keep the other candidates from being created on this machine.
    make = os.mkdir

    def make_inside(path: str | Path, mode: int = 0o777) -> None:
        if Path(path).is_relative_to(runtime_dir):
            make(path, mode)

    monkeypatch.setattr(os, "mkdir", make_inside)
    if fault == "open to others":
        (runtime_dir / "cube-ssh").mkdir(0o755)
    elif fault == "a link":
        (runtime_dir / "cube-ssh").symlink_to(runtime_dir)
    else:
        inner = runtime_dir / ("x" * 20 if fault == "too long" else "a b")
        inner.mkdir()
        monkeypatch.setenv("XDG_RUNTIME_DIR", str(inner))
    assert str(runtime_dir) not in " ".join(parse_destination("host").argv())


@pytest.mark.parametrize(
    ("config", "api"),
    [
        ("", ("127.0.0.1", 7700)),
        ("not TOML", ("127.0.0.1", 7700)),
        ('[bind]\nadvertise = "203.0.113.1"\nhttp = 7800\nnewer = 1', ("127.0.0.1", 7800)),
        ('[bind]\naddress = "100.64.0.1"', ("127.0.0.1", 7700)),
        ('[bind]\naddress = "0.0.0.0"', ("127.0.0.1", 7700)),
        ('[bind]\naddress = "127.0.0.2"', ("127.0.0.2", 7700)),
        ('[bind]\naddress = "::"', ("::1", 7700)),
    ],
)
def test_api_is_reached_on_the_hosts_loopback(config: str, api: tuple[str, int]) -> None:
    assert parse_config(config).api == api


@pytest.mark.parametrize(
    ("new", "old", "merged"),
    [
        ("ssh://b", "ssh://a", "ssh://b ssh://a"),
        ("ssh://ana@a/7800", "ssh://root@a ssh://a:2222", "ssh://ana@a/7800 ssh://a:2222"),
        ("ssh://a", "https://a:7700", "ssh://a https://a:7700"),
        ("https://b:7700", "https://a:7700 ssh://a", "https://b:7700 ssh://a"),
    ],
)
def test_login_keeps_the_addresses_that_it_does_not_replace(
    new: str, old: str, merged: str
) -> None:
    assert merged_addresses(new.split(), old.split()) == tuple(merged.split())


MANY = " ".join(f"ssh://h{number}" for number in range(30))


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("ssh://a ssh://b", "ssh://a ssh://b"),
        ("ssh://a https://a:7700 https://gone:7700", "ssh://a https://a:7700 https://new:7700"),
        (f"https://a:7700 {MANY}", f"https://a:7700 {MANY} https://new:7700"),
    ],
)
def test_learning_nodes_keeps_every_ssh_address(before: str, after: str) -> None:
    node = SimpleNamespace(
        name="n", role="voter", status="ready", http_address="new:7700", public=""
    )
    client = FakeClient(nodes=[node])
    Client.__init__(client, before.split())
    context = with_nodes(Context(name="prod", addresses=tuple(before.split())), client)
    assert context.addresses == tuple(after.split())


@pytest.mark.parametrize(
    ("typed", "learned"),
    [("one.example", "two.example"), ("10.0.0.1", "10.0.0.2")],
)
def test_learned_addresses_are_public_unless_the_user_typed_a_private_one(
    typed: str, learned: str
) -> None:
    nodes = [
        SimpleNamespace(name=name, role="voter", status="ready", http_address=at, public=name)
        for name, at in (("one.example", "10.0.0.1:7700"), ("two.example", "10.0.0.2:7700"))
    ]
    client, first = FakeClient(nodes=nodes), f"https://{typed}:7700"
    Client.__init__(client, [first])
    context = with_nodes(Context(name="prod", addresses=(first,)), client)
    assert context.addresses == (first, f"https://{learned}:7700")
