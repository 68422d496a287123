"""Tests of the scripts that configure Redis and convert its data, against a real server."""

import contextlib
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from cube.data.specs.memory_stores import data_files
from cube.data.specs.redis_settings import RedisSettings, redis_settings
from cube.model.cluster import ClusterState
from cube.model.job import GroupSpec
from cube.model.task import Saving
from cube.volumes.core import redis_scripts as scripts
from tests.e2e.harness import wait_for
from tests.unit.compose.composing import service

pytestmark = pytest.mark.skipif(not shutil.which("redis-server"), reason="needs redis-server")


class Server:
    """A server that a compose service with this script would run, but on a socket in `directory`."""

    def __init__(self, directory: Path, options: str, password: str = "", **env: str) -> None:
        self._directory = directory
        self._socket = str(directory / "socket")
        self._password = password
        self._env = os.environ | env
        start = env.get("ENTRYPOINT", "")
        self._script = f"exec {start} redis-server {options} --port 0 --unixsocket {self._socket}"
        command = ["sh", "-c", self._script.replace("$", "$$")]
        self.group: GroupSpec = service({"image": "redis", "command": command, "environment": env})
        settings = redis_settings(ClusterState(), self.group)
        assert settings is not None
        self.settings: RedisSettings = settings

    def convert(self) -> None:
        arguments = ["sh", str(self._directory), *data_files(self.settings)]
        replay = scripts.REPLAY.replace("/tmp/", f"{self._directory}/replay-")
        for mode in scripts.modes_for(self.settings, may_have_changed=True):
            prepare = ["sh", "-c", scripts.PREPARE, *arguments, mode]
            if subprocess.check_output(prepare, text=True).startswith(scripts.NEEDS_REPLAY):
                command = ["sh", "-c", replay, *arguments, *scripts.replay_options(self.settings)]
                subprocess.run(command, env=self._env, check=True, capture_output=True)

    @contextlib.contextmanager
    def running(self, *, is_killed: bool = False) -> Iterator[Server]:
        self.convert()
        command = ["sh", "-c", self._script]
        with subprocess.Popen(command, cwd=self._directory, env=self._env) as process:
            try:
                wait_for("Redis answers", lambda: self.call("ping") == "PONG")
                yield self
            finally:
                process.kill() if is_killed else process.terminate()

    def call(self, *words: str) -> str:
        env = self._env | ({"REDISCLI_AUTH": self._password} if self._password else {})
        command = ["redis-cli", "-s", self._socket, *words]
        done = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
        return done.stdout.strip()

    def ask(self, commands: str) -> str:
        argv = scripts.ask_command(self.group, self.settings, commands)
        done = subprocess.run(argv, env=self._env, capture_output=True, text=True, check=False)
        return done.stdout


@pytest.mark.parametrize(
    ("options", "password"),
    [
        ("", ""),
        ("--requirepass 'o;pen $ESAME \"'", 'o;pen $ESAME "'),
        ('--requirepass "${WORD}"', "sesame"),
        ('--requirepass "$(cat $KEY_PASSWORD_FILE)"', "from-file"),
        ("{directory}/redis.conf", "in config"),
        ("--save '900 1'", ""),
    ],
)
def test_server_gets_a_save_point_wherever_its_password_is(
    tmp_path: Path, options: str, password: str
) -> None:
    (tmp_path / "secret").write_text("from-file\n")
    (tmp_path / "redis.conf").write_text('requirepass old\nrequirepass "in config"\n')
    options = options.replace("{directory}", str(tmp_path))
    env = {"WORD": "sesame", "KEY_PASSWORD_FILE": str(tmp_path / "secret")}
    with Server(tmp_path, options, password, **env).running() as server:
        before = server.call("config", "get", "save")
        verdict = scripts.judge(server.ask(scripts.QUERY), 60_000)
        assert (verdict.problem, server.ask(verdict.command)) == (None, "OK\n")
        assert server.call("config", "get", "save") == f"{before} 20 1"
        assert scripts.judge(server.ask(scripts.QUERY), 60_000) == scripts.Verdict(None)


@pytest.mark.parametrize(
    ("options", "password", "problem"),
    [
        ("--save ''", "", Saving.OFF),
        ("--appendonly yes", "", None),
        ("--rename-command CONFIG ''", "", Saving.UNREACHABLE),
        ("--rename-command CONFIG '' --appendonly yes", "", None),
        ("--requirepass $(echo hidden)", "hidden", Saving.UNREACHABLE),
    ],
)
def test_server_that_gets_no_save_point_is_judged(
    tmp_path: Path, options: str, password: str, problem: Saving | None
) -> None:
    with Server(tmp_path, options, password).running() as server:
        assert scripts.judge(server.ask(scripts.QUERY), 60_000) == scripts.Verdict(problem)


@pytest.mark.parametrize("is_killed", [False, True])
@pytest.mark.parametrize("modes", ["sLsLsL", "LssLLs", "vVvvLVs", "iILiiLsI"])
def test_no_write_is_lost_when_the_log_is_turned_on_and_off(
    tmp_path: Path, modes: str, is_killed: bool
) -> None:
    """A capital letter turns the log on: on the command line, by a variable, or in an included file."""
    (tmp_path / "on").write_text("appendonly yes")
    (tmp_path / "off").write_text("appendonly no")
    options = {"s": "", "L": "--appendonly yes", "v": "--appendonly $OFF", "V": "--appendonly $ON"}
    options |= {"i": f"--include {tmp_path}/off", "I": f"--include {tmp_path}/on"}
    for number, mode in enumerate(modes):
        server = Server(tmp_path, f"{options[mode]} --appendfsync always", ON="yes", OFF="no")
        with server.running(is_killed=is_killed):
            assert server.call("rpush", "jobs", "job") == str(number + 1)
            if mode.islower():
                server.call("save")


def test_log_that_cannot_be_read_leaves_the_snapshot_alone(tmp_path: Path) -> None:
    (tmp_path / "dump.rdb").write_text("snapshot")
    (tmp_path / "appendonly.aof").write_text("not a log\n")
    with pytest.raises(subprocess.CalledProcessError):
        Server(tmp_path, "").convert()
    assert (tmp_path / "dump.rdb").read_text() == "snapshot"


def test_log_with_a_renamed_command_is_converted(tmp_path: Path) -> None:
    renamed = "--rename-command RPUSH push"
    with Server(tmp_path, f"{renamed} --save '' --appendonly yes").running() as server:
        server.call("push", "jobs", "job")
    with Server(tmp_path, renamed).running() as server:
        assert server.call("llen", "jobs") == "1"


# A module with one command, which it writes to the log. Debian has no redismodule.h.
MODULE = """
static int (*api)(const char *, void *);
static void *find(const char *name) { void *found; api(name, &found); return found; }
static int note(void *context, void **argv, int argc) {
  ((int (*)(void *))find("RedisModule_ReplicateVerbatim"))(context);
  return ((int (*)(void *, long long))find("RedisModule_ReplyWithLongLong"))(context, 1);
}
int RedisModule_OnLoad(void **context) {
  api = context[0];
  if (((int (*)(const char *))find("RedisModule_IsModuleNameBusy"))("notes")) return 1;
  ((void (*)(void *, const char *, int, int))find("RedisModule_SetModuleAttribs"))(
      context, "notes", 1, 1);
  return ((int (*)(void *, const char *, void *, const char *, int, int, int))find(
      "RedisModule_CreateCommand"))(context, "notes.add", note, "write", 0, 0, 0);
}
"""


@pytest.mark.skipif(not shutil.which("gcc"), reason="needs gcc")
@pytest.mark.parametrize("loader", ["entrypoint", "command"])
def test_log_with_a_modules_commands_is_converted(tmp_path: Path, loader: str) -> None:
    """The entrypoint is that of redis/docker-library-redis 8, reduced to how it loads modules."""
    module, entrypoint = tmp_path / "notes.so", tmp_path / "docker-entrypoint.sh"
    build = ["gcc", "-shared", "-fPIC", "-o", str(module), "-x", "c", "-"]
    subprocess.run(build, input=MODULE, text=True, check=True)
    entrypoint.write_text(f'#!/bin/sh\nexec "$@" --loadmodule {module}\n')
    entrypoint.chmod(0o755)
    env = {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
    env |= {"ENTRYPOINT": entrypoint.name} if loader == "entrypoint" else {}
    options = f"--loadmodule {module}" if loader == "command" else ""
    with_log = Server(tmp_path, f"{options} --appendonly yes --appendfsync always", **env)
    with with_log.running(is_killed=True) as server:
        assert (server.call("notes.add"), server.call("set", "key", "kept")) == ("1", "OK")
    with Server(tmp_path, options, **env).running() as server:
        assert server.call("get", "key") == "kept"
