"""Tests for finding the root of the containerd that an engine uses."""

from pathlib import Path

import pytest

from cube.drivers.docker.engine import containerd

# The command lines in the units of Docker's and Debian's packages.
DOCKERD = "/usr/bin/dockerd -H fd:// --containerd=/run/containerd/containerd.sock"
CONTAINERD = "/usr/bin/containerd"
OWN_DOCKERD = "dockerd --host unix:///run/docker.sock --containerd /own.sock"
IN_CONTAINER = "/tmp/"  # the tests' processes from this directory have a PID namespace of their own


@pytest.mark.parametrize(
    ("commands", "config", "reported", "expected"),
    [
        ([DOCKERD, CONTAINERD], None, "", "/var/lib/containerd"),
        ([DOCKERD, CONTAINERD], 'disabled_plugins = ["cri"]', "", "/var/lib/containerd"),
        ([DOCKERD, CONTAINERD], 'root = "/big"', "/run/containerd/containerd.sock", "/big"),
        ([DOCKERD, f"{CONTAINERD} --root=/flag"], 'root = "/big"', "", "/flag"),
        ([DOCKERD, CONTAINERD], "not toml", "", ""),
        ([DOCKERD, "containerd-shim --root /shim"], None, "", ""),
        ([OWN_DOCKERD, CONTAINERD, "containerd -a /own.sock --root /own"], None, "", "/own"),
        ([OWN_DOCKERD, CONTAINERD], 'root = "/big"\ngrpc.address = "/own.sock"', "", "/big"),
        (["dockerd", CONTAINERD], None, "/run/user/1000/docker/containerd/containerd.sock", ""),
        ([DOCKERD, "/tmp/containerd --root /run/lock"], None, "", ""),
        ([DOCKERD, CONTAINERD, f"/tmp/{OWN_DOCKERD}"], None, "", "/var/lib/containerd"),
    ],
)
def test_root_is_that_of_the_containerd_at_the_engines_address(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    commands: list[str],
    config: str | None,
    reported: str,
    expected: str,
) -> None:
    monkeypatch.setattr(containerd, "DEFAULT_CONFIG", str(tmp_path / "config.toml"))
    if config is not None:
        (tmp_path / "config.toml").write_text(config)
    for pid, command in enumerate(commands):
        process = tmp_path / str(pid)
        process.mkdir()
        (process / "comm").write_text(Path(command.split()[0]).name + "\n")
        pids = f"{pid}\t7" if command.startswith(IN_CONTAINER) else pid
        (process / "status").write_text(f"Pid:\t{pid}\nNSpid:\t{pids}\nNSpgid:\t1\n")
        (process / "cmdline").write_text(command.replace(" ", "\0") + "\0")
    assert containerd.containerd_root("/run/docker.sock", reported, tmp_path) == expected
