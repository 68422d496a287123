"""Tests that run the commands which `cube run` suggests for a changed login, on real servers."""

import json
import re
import shlex

import pytest

from tests.application.base_images import MARIADB, POSTGRES, import_image
from tests.contract.docker_rig import engine_for_tests
from tests.e2e.harness import TestCluster
from tests.support.programs import require
from tests.support.projects.names_on_one_engine import form_cluster

pytestmark = [pytest.mark.e2e, pytest.mark.docker, pytest.mark.timeout(600)]

# This creates the same accounts as the official image.
START_MARIADB = """
mkdir -p /run/mysqld; chown mysql /run/mysqld /var/lib/mysql
mariadb-install-db --user=mysql --datadir=/var/lib/mysql --skip-test-db --force
echo "create database shop;
    grant all on shop.* to app identified by 'first';
    grant all on *.* to root identified by 'first-root' with grant option;
    alter user root@localhost identified by 'first-root';" >/tmp/first.sql
exec mariadbd --user=mysql --datadir=/var/lib/mysql --innodb-log-file-size=8M \
    --init-file=/tmp/first.sql
"""


def project(user: str, password: str, **root: str) -> bytes:
    postgres = {
        "image": POSTGRES,
        "environment": {"POSTGRES_USER": user, "POSTGRES_PASSWORD": password},
        "healthcheck": {"test": "pg_isready -h 127.0.0.1", "interval": "1s", "retries": 120},
    }
    login = {"MYSQL_USER": user, "MYSQL_PASSWORD": password, "MYSQL_DATABASE": "shop"}
    mariadb = {
        "image": MARIADB,
        "command": ["sh", "-c", START_MARIADB],
        "environment": login | root,
        "volumes": ["tables:/var/lib/mysql"],
        "healthcheck": {"test": "mariadb -uapp -pfirst shop", "interval": "1s", "retries": 120},
    }
    services = {"pg": postgres, "my": mariadb}
    return json.dumps({"name": "logins", "services": services, "volumes": {"tables": {}}}).encode()


def test_suggested_commands_change_the_logins(docker_cluster: TestCluster) -> None:
    require("apt-get", "docker")
    cluster = docker_cluster
    for image in POSTGRES, MARIADB:
        import_image(engine_for_tests(), image)
    form_cluster(cluster, 1)
    run = ("run", "--format", "compose", "-")
    cluster.cube(*run, stdin=project("app", "first", MYSQL_ROOT_PASSWORD="first-root"))

    def change(user: str, password: str, root_password: str, **root: str) -> None:
        refusal = cluster.cube(*run, stdin=project(user, password, **root), code=2).stderr
        for command in re.findall(r"run: cube (exec .*)", refusal):
            command = command.replace("CURRENT_ROOT_PASSWORD", root_password)
            command = command.replace("OLD_PASSWORD", "first").replace("NEW_PASSWORD", password)
            # Unlike a shell, shlex keeps the backslash before a backtick.
            cluster.cube(*shlex.split(command.replace("\\`", "`")))
        url = f"postgres://{user}:{password}@pg/app"
        cluster.cube("exec", "logins/pg", "--", "psql", url, "-c", "select 1")
        cluster.cube("exec", "logins/my", "--", "mariadb", f"-u{user}", f"-p{password}", "shop")

    change("app", "second", "unknown", MYSQL_RANDOM_ROOT_PASSWORD="1")
    change("app", "third", "first-root", MYSQL_ROOT_PASSWORD="third")
    change("user", "fourth", "third", MYSQL_ROOT_PASSWORD="first-root")
    cluster.cube("rm", "logins", "--purge", "--yes")
