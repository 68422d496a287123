"""Tests that change the logins of real database servers, and follow Cube's words."""

import json
import re
import shlex
from pathlib import Path

import pytest

from tests.application.base_images import MARIADB, POSTGRES, import_image
from tests.contract.docker_rig import engine_for_tests
from tests.e2e.harness import TestCluster, wait_for
from tests.support.programs import require
from tests.support.projects.names_on_one_engine import form_cluster

pytestmark = [pytest.mark.e2e, pytest.mark.docker, pytest.mark.timeout(900)]

USER = "The app"
FIRST = "first-canary"
SECOND = """second-canary '";\\ $(x) `y` ü"""
# This creates the same accounts as the official image.
START_MARIADB = f"""
mkdir -p /run/mysqld; chown mysql /run/mysqld /var/lib/mysql
cat >/tmp/first.sql <<END
set sql_log_off = 1;
create database shop;
grant all on shop.* to "{USER}" identified by '{FIRST}';
grant all on *.* to root identified by '{FIRST}' with grant option;
alter user root@localhost identified by '{FIRST}';
END
[ ! -d /var/lib/mysql/mysql ] || : >/tmp/first.sql
mariadb-install-db --user=mysql --datadir=/var/lib/mysql --skip-test-db --force >/dev/null
exec mariadbd --user=mysql --datadir=/var/lib/mysql --innodb-log-file-size=8M --skip-name-resolve \
    --init-file=/tmp/first.sql --general-log --general-log-file=queries.log
"""
LOG_IN = {
    "pg": 'PGPASSWORD=$PASSWORD psql -wh pg -U "$LOGIN" -Atc "select 1" template1',
    "my": 'MYSQL_PWD=$PASSWORD mariadb -h my -u "$LOGIN" -Ne "select 1" shop',
}
DENIAL = "password authentication failed|Access denied"
QUICK = {"init": True, "x-cube": {"update": {"min_healthy": "3s"}}}


class Logins:
    """A project with two servers, and for each a client that keeps logging in."""

    def __init__(self, cluster: TestCluster, directory: Path) -> None:
        self.cluster = cluster
        self._directory = directory

    def deploy(self, password: str, *options: str, code: int = 0, **changes: str) -> str:
        user = changes.get("user", USER)
        postgres = {
            "image": POSTGRES,
            "command": "postgres -c log_statement=all",
            "environment": {"POSTGRES_USER": user, "POSTGRES_PASSWORD_FILE": "/run/secrets/pw"},
            "secrets": ["pw"],
            "healthcheck": {"test": "pg_isready -h 127.0.0.1", "interval": "1s", "retries": 120},
        }
        root = {"MYSQL_ROOT_PASSWORD": password}
        if changes.get("root") == "random":
            root = {"MYSQL_RANDOM_ROOT_PASSWORD": "1"}
        login = {"MYSQL_USER": user, "MYSQL_PASSWORD": password, "MYSQL_DATABASE": "shop"}
        mariadb = {
            "image": MARIADB,
            "command": ["sh", "-c", START_MARIADB],
            "environment": login | root,
            "volumes": ["tables:/var/lib/mysql"],
            "healthcheck": {
                "test": "[ -S /run/mysqld/mysqld.sock ]",
                "interval": "1s",
                "retries": 120,
            },
        }
        services = {"pg": postgres | QUICK, "my": mariadb | QUICK}
        for name, image in ("pg", POSTGRES), ("my", MARIADB):
            services[f"{name}-client"] = QUICK | {
                "image": image,
                "entrypoint": ["sh", "-c"],
                "command": [changes.get("client", f"while sleep 0.2; do {LOG_IN[name]}; done")],
                "environment": {"LOGIN": user, "PASSWORD": password},
                "depends_on": {name: {"condition": "service_healthy"}},
                "stop_signal": "SIGTERM",
            }
        tree = {"name": "logins", "services": services, "volumes": {"tables": {}}}
        text = json.dumps(tree | {"secrets": {"pw": {"file": "pw.txt"}}})
        (self._directory / "pw.txt").write_text(f"{password}\n")
        (file := self._directory / "compose.yaml").write_text(text.replace("$", "$$"))
        return self.cluster.cube("run", *options, str(file), code=code).stderr

    def expect(self, *, admitted: str, refused: str, user: str = USER) -> None:
        """Check two passwords from the servers' own addresses, which are never trusted."""
        for name, command in LOG_IN.items():

            def answer(password: str, name: str = name, command: str = command) -> str:
                script = f"IFS= read -r PASSWORD; LOGIN={shlex.quote(user)}; {command} 2>&1; true"
                words = "exec", f"logins/{name}", "--", "sh", "-c", script
                return self.cluster.cube(*words, stdin=f"{password}\n".encode()).stdout

            wait_for("the other password is refused", lambda: re.search(DENIAL, answer(refused)))
            assert answer(admitted).strip() == "1"

    def output(self, *groups: str) -> str:
        logs = (self.cluster.cube("logs", f"logins/{name}", "--all") for name in groups)
        return "".join(done.stdout + done.stderr for done in logs)


@pytest.fixture
def logins(docker_cluster: TestCluster, tmp_path: Path) -> Logins:
    require("apt-get", "docker")
    for image in POSTGRES, MARIADB:
        import_image(engine_for_tests(), image)
    form_cluster(docker_cluster, 1)
    (directory := tmp_path / "project").mkdir()
    project = Logins(docker_cluster, directory)
    project.deploy(FIRST)
    return project


def test_passwords_follow_deploys_and_rollbacks_without_locking_a_client_out(
    logins: Logins,
) -> None:
    cube = logins.cluster.cube
    assert logins.deploy(SECOND, code=2).count("Cube sets it in the server") == 3
    assert "rolled back to v1" in logins.deploy(SECOND, "--yes", code=1, client="exit 1")
    logins.expect(admitted=FIRST, refused=SECOND)
    logins.deploy(SECOND, "--yes")
    logins.expect(admitted=SECOND, refused=FIRST)
    cube("rollback", "logins", "--yes")
    logins.expect(admitted=FIRST, refused=SECOND)

    assert not re.search(DENIAL, logins.output("pg-client", "my-client"))
    rules = "cat", "/var/lib/postgresql/data/pg_hba.conf"
    wait_for(
        "no address is trusted",
        lambda: "cube" not in cube("exec", "logins/pg", "--", *rules).stdout,
    )
    queries = cube("exec", "logins/my", "--", "cat", "/var/lib/mysql/queries.log").stdout
    statements = logins.output("pg", "my")
    assert "ALTER USER" in queries and "ALTER USER" in statements
    assert "canary" not in queries + statements + logins.cluster.nodes[0].log.read_text()
    cube("rm", "logins", "--purge", "--yes")


def test_suggested_commands_add_a_user(logins: Logins) -> None:
    cube = logins.cluster.cube
    user = 'new "user\'s"'
    refusal = logins.deploy(FIRST, code=2, user=user)
    steps = re.findall(r"(?:enter (.*) \(doubling.*)?run: cube (exec .*)", refusal)
    assert len(steps) == 2
    for statement, command in steps:
        # Without a terminal, MariaDB's prompt for root's password would swallow the statement.
        words = [f"-p{FIRST}" if word == "-p" else word for word in shlex.split(command)]
        typed = statement.replace("NEW_PASSWORD", FIRST) or f"{FIRST}\n{FIRST}"
        cube(*words, stdin=f"{typed}\n".encode())
    logins.expect(admitted=FIRST, refused=SECOND, user=user)

    # Without root's password, the user changes its own.
    logins.deploy(FIRST, "--yes", user=user, root="random")
    cube("rm", "logins", "--yes")
    logins.deploy(FIRST, "--yes", user=user, root="random")
    logins.deploy(SECOND, "--yes", user=user, root="random")
    logins.expect(admitted=SECOND, refused=FIRST, user=user)
    cube("rm", "logins", "--purge", "--yes")
