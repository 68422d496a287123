"""Tests of the scripts for MariaDB and MySQL, against a real server.

As in the official image of MySQL, the only client program is `mysql`.
"""

import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from cube.model.storage.volumes import AccountKind
from cube.postgres.core.password_scripts import script_for
from cube.postgres.core.passwords import Wanted
from cube.volumes.core.database_checks import DAMAGED, MYSQL
from tests.e2e.harness import wait_for

pytestmark = pytest.mark.skipif(not shutil.which("mariadbd"), reason="needs mariadb-server")

PASSWORD = "first"
ODD_NAME = "a `b` \\c ü"


class Server:
    def __init__(self, directory: Path) -> None:
        self.data = directory / "data"
        self.socket = directory / "socket"
        self._programs = directory / "bin"
        self._programs.mkdir()
        (self._programs / "mysql").symlink_to(shutil.which("mariadb"))
        (self._programs / "sh").symlink_to("/bin/sh")

    def sql(self, text: str, password: str = PASSWORD) -> str:
        client = ["mariadb", "--no-defaults", f"--socket={self.socket}", "-uroot", "-N"]
        client += ["--binary-mode", "--default-character-set=utf8mb4"]
        env = os.environ | {"MYSQL_PWD": password}
        return subprocess.run(client, input=text, env=env, capture_output=True, text=True).stdout

    def run(self, script: str, stdin: str = "", **variables: str) -> tuple[int, str]:
        # The host's my.cnf would win over MYSQL_UNIX_PORT, and a user's wins over that.
        (self._programs / ".my.cnf").write_text(f"[client]\nsocket={self.socket}\n")
        env = {"PATH": str(self._programs), "HOME": str(self._programs), "MYSQL_HOST": "127.0.0.2"}
        done = subprocess.run(
            ["/bin/sh", "-c", script],
            input=stdin,
            env=env | variables,
            capture_output=True,
            text=True,
        )
        return done.returncode, done.stdout


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Server]:
    server = Server(tmp_path)
    options = ["--no-defaults", f"--datadir={server.data}", "--innodb-log-file-size=8M"]
    options += ["--user=root"] if os.geteuid() == 0 else []
    install = ["mariadb-install-db", *options, "--auth-root-authentication-method=normal"]
    subprocess.run(install, check=True, capture_output=True)
    command = ["mariadbd", *options, "--skip-networking", f"--socket={server.socket}"]
    with subprocess.Popen(command, stderr=subprocess.DEVNULL) as process:
        try:
            wait_for("MariaDB answers", lambda: server.sql("select 1", ""))
            server.sql(f"alter user root@localhost identified by '{PASSWORD}'", "")
            yield server
        finally:
            process.kill()


def test_check_passes_sound_tables_and_names_a_corrupt_one(server: Server) -> None:
    odd = ODD_NAME.replace("`", "``")
    made = server.sql(
        f"create database shop; use shop; create table `{odd}` (n int);"
        "create table cache (n int) engine = memory; create table gone (n int);"
        "create view broken as select * from gone; drop table gone;"
        "create table t (n int) engine = myisam; insert into t values (1), (2); flush tables;"
        "select count(*) from information_schema.tables where table_schema = 'shop'"
    )
    assert made == "4\n"
    assert server.run(MYSQL, MYSQL_ROOT_PASSWORD=PASSWORD) == (0, "")
    assert server.run(MYSQL, MYSQL_ROOT_PASSWORD="wrong") == (1, "")
    server.sql("flush tables")
    (server.data / "shop/t.MYD").write_bytes(b"")
    code, report = server.run(MYSQL, MYSQL_ROOT_PASSWORD=PASSWORD)
    assert code == DAMAGED
    assert {line.partition(":")[0] for line in report.splitlines()} == {"shop.t"}


@pytest.mark.parametrize(
    ("kind", "user"), [(AccountKind.MYSQL_ROOT, "root"), (AccountKind.MYSQL, "app")]
)
def test_password_is_set_for_the_host_that_the_image_was_given(
    server: Server, kind: AccountKind, user: str
) -> None:
    server.sql(f"create user {user}@'10.%' identified by '{PASSWORD}'")
    script, lines = script_for(Wanted(kind, user, "second", (), (), False, "10.%"), "root")
    assert server.run(script, "\n".join(["root", PASSWORD, *lines, ""])) == (0, "")
    is_set = "select authentication_string = password('second') from mysql.user where host = '10.%'"
    assert server.sql(is_set, "second" if user == "root" else PASSWORD) == "1\n"
