"""Tests for how the CLI shows service addresses and resolves service names."""

from collections.abc import Sequence
from types import SimpleNamespace

import msgspec
import pytest

from cube.cli.app_addresses import print_answers
from cube.cli.commands.service import read_name, service_ls, service_resolve
from cube.cli.context import Settings
from cube.cli.exits import CommandError
from cube.cli.output import note
from cube.model.views.services import AnswerView, EndpointView, ServiceView
from tests.fakes.client import FakeClient

DB = ServiceView(
    "shop.db",
    "shop",
    "db",
    "",
    "",
    (),
    vip="10.1.2.3",
    healthy=1,
    count=1,
    names=("db", "my_db"),
    networks=("shop",),
)
WEB = ServiceView(
    "shop.web.80",
    "shop",
    "web",
    "80",
    "tcp",
    (EndpointView("t", "shop.web.0", "n1", "h1:20001"),),
    vip="10.1.2.4",
    published=8080,
    healthy=1,
    count=2,
    names=("web",),
    networks=("front", "shop"),
    answers=(AnswerView("http://h1:8080/", is_everywhere=True),),
)
BLOG = msgspec.structs.replace(DB, name="blog.db", job="blog", vip="10.1.2.5", networks=("blog",))
ALL = (DB, WEB, BLOG)


def settings_with(services: Sequence[ServiceView]) -> Settings:
    settings = Settings()
    settings._client = FakeClient(
        services=lambda job="": [service for service in services if job in ("", service.job)]
    )
    return settings


def resolve(name: str, services: Sequence[ServiceView] = ALL) -> None:
    settings = settings_with(services)
    assert service_resolve.callback is not None
    service_resolve.callback(settings=settings, name=name)


def test_name_of_a_single_container_resolves_to_its_own_address(
    capsys: pytest.CaptureFixture[str],
) -> None:
    task = SimpleNamespace(desired="run", state="running", health="none", ip="10.1.0.7")
    settings, db = Settings(), msgspec.structs.replace(DB, names_tasks=True)
    settings._client = FakeClient(services=lambda: [db], tasks=lambda *_: [task])
    assert service_resolve.callback is not None
    service_resolve.callback(settings=settings, name="db")
    assert capsys.readouterr().out == "10.1.0.7\n"


def test_service_addresses_are_printed_one_per_line(
    capsys: pytest.CaptureFixture[str],
) -> None:
    admin = msgspec.structs.replace(
        WEB,
        group="admin",
        published=0,
        answers=(
            AnswerView("http://h2:81/", "n2"),
            AnswerView("http://127.0.0.1:82/", "n2", is_local=True),
        ),
    )
    other = msgspec.structs.replace(WEB, group="api", published=8081, healthy=0)
    print_answers([DB, WEB, other, admin], note)
    captured = capsys.readouterr()
    assert captured.out.splitlines() == [
        "  web    http://h1:8080/",
        "  api    http://h1:8080/       no healthy task; see cube why shop",
        "  admin  http://h2:81/         only on n2",
        "  admin  http://127.0.0.1:82/  reachable only from n2",
    ]
    assert captured.err == "ports 8080, 8081 are published on every node\n"


def test_nodes_that_do_not_serve_a_published_port_are_listed(
    capsys: pytest.CaptureFixture[str],
) -> None:
    answer = AnswerView("http://h1:8080/", is_everywhere=True, missing=("n2", "n3"))
    print_answers([msgspec.structs.replace(WEB, answers=(answer,))])
    assert "port 8080 is published on every node except n2, n3\n" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("name", "found", "port"),
    [
        ("db", ["shop.db", "blog.db"], 0), ("my_db", ["shop.db", "blog.db"], 0),
        ("db.shop", ["shop.db"], 0), ("DB.shop.cube.", ["shop.db"], 0),
        ("tasks.db.shop", ["shop.db"], 0), ("0.db.blog", ["blog.db"], 0),
        ("shop.db.5432", ["shop.db"], 5432), ("shop.web", ["shop.web.80"], 0),
        ("postgres://u:p@db.shop:5432/app", ["shop.db"], 5432), ("db:5432", ["shop.db", "blog.db"], 5432),
        ("dbs", [], 0), ("db.nothing", [], 0), ("shop.db.sql", [], 0),
    ],
)  # fmt: skip
def test_service_names_are_parsed_in_all_common_forms(
    name: str, found: list[str], port: int
) -> None:
    parsed = read_name(name, ALL)
    assert [service.name for service in parsed.services] == found
    assert parsed.port == port or not found


def test_resolve_command_reports_which_jobs_can_reach_the_service(
    capsys: pytest.CaptureFixture[str],
) -> None:
    resolve("db.shop", (DB, WEB, BLOG))
    captured = capsys.readouterr()
    assert captured.out == "10.1.2.3\n"
    assert captured.err.splitlines() == [
        "db.shop: 1 of 1 task healthy",
        "resolvable by tasks of shop as db",
        "other jobs cannot resolve the name: they are not in network shop",
    ]
    resolve("shop.db.5432", (DB, msgspec.structs.replace(WEB, job="blog", networks=("shop",))))
    captured = capsys.readouterr()
    assert captured.out == "10.1.2.3:5432\n"
    assert "resolvable by tasks of shop as db, and by tasks of blog as db.shop" in captured.err


def test_resolve_command_explains_why_a_service_is_unreachable(
    capsys: pytest.CaptureFixture[str],
) -> None:
    resolve("db", [msgspec.structs.replace(DB, healthy=0, vip="")])
    captured = capsys.readouterr()
    assert captured.out == ""
    assert "no healthy task, so connections are refused; see cube why shop" in captured.err
    assert "there is no network between the nodes" in captured.err
    front = msgspec.structs.replace(WEB, networks=("front",))
    resolve("db", [DB, front])
    assert (
        "resolvable by tasks of shop as db (not web: no common network)" in capsys.readouterr().err
    )
    with pytest.raises(CommandError) as caught:
        resolve("dbb")
    assert "cube service resolve db" in caught.value.hint


def test_resolve_command_prints_host_and_port_for_a_fully_qualified_port_name(
    capsys: pytest.CaptureFixture[str],
) -> None:
    resolve("shop.web.80")
    assert capsys.readouterr().out == "h1:20001\n"


def test_service_ls_command_prints_one_line_per_service(capsys: pytest.CaptureFixture[str]) -> None:
    assert service_ls.callback is not None
    service_ls.callback(settings=settings_with([DB, WEB]), job=None)
    assert capsys.readouterr().out.splitlines() == [
        "SERVICE   ADDRESS   HEALTHY  PUBLISHED",
        "db.shop   10.1.2.3  1/1      –",
        "web.shop  10.1.2.4  1/2      8080",
    ]
