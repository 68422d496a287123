"""Tests for the question that precedes a change to a database's user or password."""

import json
from pathlib import Path

import pytest
from msgspec.structs import replace

from cube.data.deploys.database_accounts import account_changes
from cube.model import commands as c
from cube.model.commands.storage import ReportVolumes, SeenVolume
from cube.model.job import JobSpec
from cube.model.security.trust import TokenRole
from cube.model.storage.operations import Contents
from tests.fakes.served import Served, served
from tests.support.api.auth import IDS, bearer
from tests.support.builders import Machine, World
from tests.support.command_line import Done, cube
from tests.support.compose_cluster import Tree
from tests.unit.api.passing import create_token, forwarding_access
from tests.unit.compose.composing import composed

PG, MY, MONGO = "/var/lib/postgresql/data", "/var/lib/mysql", "/data/db"
SETS = "Cube sets it in the server"


def project(variables: str, path: str = PG, name: str = "db", **more: object) -> Tree:
    service = {"image": "own", "environment": variables.split(), "volumes": [f"data:{path}"]}
    return {"name": "shop", "services": {name: service | more}, "volumes": {"data": {}}}


def spec_of(variables: str, path: str = PG, name: str = "db", **more: object) -> JobSpec:
    return composed(project(variables, path, name, **more)).spec


def fill(world: Machine, contents: Contents = Contents.FILLED) -> None:
    [task] = world.assign("shop", "db", [0])
    world.do(ReportVolumes(task.node_id, seen=(SeenVolume("shop_data", "shop_data", contents),)))


def warnings(old: JobSpec, new: JobSpec, *, is_removed: bool = False) -> list[str]:
    world = World()
    world.submit(old)
    fill(world)
    if is_removed:
        world.do(c.DeleteJob("shop"))
    return list(account_changes(world.state, new, {}))


@pytest.mark.parametrize("is_removed", [False, True])
@pytest.mark.parametrize(
    ("path", "old", "new", "expected"),
    [
        (PG, "POSTGRES_PASSWORD=pw1", "POSTGRES_PASSWORD=pw2", [SETS]),
        (PG, "", "POSTGRES_PASSWORD=pw2", ["a new password for postgres"]),
        (PG, "POSTGRES_PASSWORD=pw1", "", []),
        (PG, "POSTGRES_PASSWORD=pw1", "POSTGRES_PASSWORD=pw1 POSTGRES_USER=postgres A=b", []),
        (PG, "POSTGRES_USER=a", "POSTGRES_USER=b", ["createuser -U a --superuser --pwprompt -- b"]),
        (PG, "POSTGRES_USER=a", "POSTGRES_USER=b", ["its database keeps the name a"]),
        ("/var/lib/postgresql", "POSTGRES_PASSWORD=pw1", "POSTGRES_PASSWORD=pw2", [SETS]),
        ("/d", "PGDATA=/d/x POSTGRES_PASSWORD=pw1", "PGDATA=/d/x POSTGRES_PASSWORD=pw2", [SETS]),
        ("/var/www/html", "POSTGRES_PASSWORD=pw1", "POSTGRES_PASSWORD=pw2", []),
        (PG, "MYSQL_ROOT_PASSWORD=pw1", "MYSQL_ROOT_PASSWORD=pw2", []),
        (MY, "MYSQL_ROOT_PASSWORD=pw1", "MYSQL_ROOT_PASSWORD=pw2", ["mysql -u root"]),
        (MY, "MYSQL_ROOT_PASSWORD=pw1", "MARIADB_ROOT_PASSWORD=pw2", ["mariadb -u root"]),
        (MY, "MYSQL_USER=a MYSQL_PASSWORD=pw1", "MARIADB_USER=a MARIADB_PASSWORD=pw1", []),
        (MY, "", "MYSQL_USER=a MYSQL_PASSWORD=pw2", ["CREATE USER 'a'"]),
        (
            MY,
            "MYSQL_USER=a MYSQL_PASSWORD=pw1 MYSQL_ROOT_PASSWORD=pw1",
            "MYSQL_USER=a MYSQL_PASSWORD=pw2 MYSQL_ROOT_PASSWORD=pw2",
            ["ALTER USER 'a'", "root@localhost"],
        ),
        (
            MONGO,
            "MONGO_INITDB_ROOT_USERNAME=a MONGO_INITDB_ROOT_PASSWORD=pw1",
            "MONGO_INITDB_ROOT_USERNAME=a MONGO_INITDB_ROOT_PASSWORD=pw2",
            ['db.changeUserPassword("a", passwordPrompt())'],
        ),
        (MONGO, "", "MONGO_INITDB_ROOT_USERNAME=a", ["mongosh admin --eval 'db.createUser"]),
    ],
)
def test_change_that_the_server_would_ignore_is_reported_without_passwords(
    path: str, old: str, new: str, expected: list[str], is_removed: bool
) -> None:
    found = warnings(spec_of(old, path), spec_of(new, path), is_removed=is_removed)
    assert len(found) == len(expected)
    for line, part in zip(found, expected, strict=True):
        # Cube knows the current password of a job that still exists, so it needs no command.
        assert (part if is_removed or "a new user" in line else SETS) in line
        assert "pw1" not in line and "pw2" not in line


def test_renamed_service_is_compared_with_the_one_that_had_its_volume() -> None:
    old = spec_of("POSTGRES_PASSWORD=a")
    assert not warnings(old, spec_of("POSTGRES_PASSWORD=a", name="pg"))
    [line] = warnings(old, spec_of("POSTGRES_USER=b", name="pg"))
    assert "cube exec shop/db -- createuser" in line


def test_names_are_escaped_in_the_statement_for_a_new_user() -> None:
    [line] = warnings(spec_of("", MY), spec_of("MYSQL_USER=o'r\\ MYSQL_DATABASE=a`b", MY))
    assert "GRANT ALL ON `a``b`.* TO 'o''r\\\\'" in line


def test_password_in_a_file_that_cube_cannot_read_gets_a_command() -> None:
    [line] = warnings(*(spec_of(f"POSTGRES_PASSWORD_FILE=/in/image/{n}") for n in "ab"))
    assert line.endswith("cube exec shop/db -- psql -U postgres -d template1 -c '\\password'")


def test_server_is_recognised_by_the_directory_in_its_command() -> None:
    old, new = (spec_of(f"MYSQL_ROOT_PASSWORD={n}", "/d", command="--datadir=/d/x") for n in "ab")
    assert len(warnings(old, new)) == 1


def test_new_or_empty_volume_needs_no_warning() -> None:
    new = spec_of("POSTGRES_PASSWORD=b")
    world = World()
    assert not list(account_changes(world.state, new, {}))
    world.submit(spec_of("POSTGRES_PASSWORD=a"))
    fill(world, Contents.EMPTY)
    assert not list(account_changes(world.state, new, {}))


def test_host_directory_has_data_once_a_version_has_been_stable() -> None:
    old, new = (spec_of(f"POSTGRES_PASSWORD={n}", volumes=[f"/srv/db:{PG}"]) for n in "ab")
    world = World()
    world.submit(old)
    assert not list(account_changes(world.state, new, {}))
    [job] = world.state.jobs.values()
    stable = replace(job, versions=(replace(job.versions[0], stable=True),))
    state = replace(world.state, jobs=world.state.jobs.set(job.id, stable))
    assert len(list(account_changes(state, new, {}))) == 1


@pytest.mark.parametrize(
    "more",
    [
        {"env_file": "login.env"},
        {"environment": {"POSTGRES_PASSWORD_FILE": "/run/secrets/pw"}, "secrets": ["pw"]},
        {
            "environment": {"POSTGRES_PASSWORD_FILE": "/pw"},
            "volumes": [f"data:{PG}", "./pw.txt:/pw:ro"],
        },
    ],
    ids=["env_file", "secret", "mounted file"],
)
async def test_run_and_rollback_ask_and_plan_warns(tmp_path: Path, more: Tree) -> None:
    tree = project("", **more) | {"secrets": {"pw": {"file": "pw.txt"}}}
    (tmp_path / "compose.yaml").write_text(json.dumps(tree))

    async def with_password(api: Served, password: str, *words: str) -> Done:
        (tmp_path / "pw.txt").write_text(password)
        (tmp_path / "login.env").write_text(f"POSTGRES_PASSWORD={password}")
        done = await cube(api, *words, "compose.yaml", cwd=tmp_path)
        assert "-value" not in done.out + done.err
        return done

    async with served() as api:
        await with_password(api, "first-value", "run", "--detach")
        fill(api.world)
        assert SETS not in (await with_password(api, "first-value", "run", "--detach")).err
        assert (await with_password(api, "second-value", "plan")).err.count(SETS) == 1
        before = api.world.state
        refused = await with_password(api, "second-value", "run", "--detach")
        assert (refused.code, SETS in refused.err, api.world.state) == (2, True, before)
        forced = await with_password(api, "second-value", "run", "--detach", "--yes")
        assert (forced.code, SETS in forced.err) == (0, True)
        refused = await cube(api, "rollback shop --detach")
        assert (refused.code, SETS in refused.err) == (2, True)
        await cube(api, "rm shop --yes --detach")
        assert (await with_password(api, "third-value", "run", "--detach")).code == 2
        assert (await with_password(api, "second-value", "run", "--detach")).code == 0


async def test_update_and_secret_set_warn(tmp_path: Path) -> None:
    path = tmp_path / "job.toml"
    path.write_text(f"""name = "shop"
        type = "service"
        [groups.db]
        image = "postgres:17"
        env = {{ POSTGRES_PASSWORD = {{ secret = "pw" }} }}
        mounts = [{{ type = "volume", source = "shop_data", target = "{PG}" }}]""")
    async with served() as api:
        await cube(api, "secret set pw -", stdin="first")
        await cube(api, "run", "--detach", path)
        fill(api.world)
        assert SETS in (await cube(api, "secret set pw -", stdin="second")).err
        assert "createuser" in (await cube(api, "update shop --detach -e POSTGRES_USER=b")).err


@pytest.mark.promise("P4")
async def test_viewer_cannot_test_a_guess_at_a_removed_projects_password(tmp_path: Path) -> None:
    token = bearer(IDS["viewer"])["Authorization"].split()[1]
    answers = []
    async with served(access=forwarding_access()) as api:
        api.world.do(create_token(TokenRole.VIEWER))
        api.world.submit(spec_of("POSTGRES_PASSWORD=right"))
        fill(api.world)
        api.world.do(c.DeleteJob("shop"))
        for guess in "right", "wrong":
            tree = project(f"POSTGRES_PASSWORD={guess}")
            (tmp_path / "compose.yaml").write_text(json.dumps(tree))
            answers.append(await cube(api, "plan compose.yaml", cwd=tmp_path, CUBE_TOKEN=token))
    assert "project shop is new" in answers[0].out
    assert answers[0].err == answers[1].err
