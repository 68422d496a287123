"""Tests of what `x-cube: {max_loss: 1m}` covers, where it puts the data, and what it refuses."""

import pytest

from cube.compose.project import Composed, parse_compose
from cube.data.protection.set_plans import protection_of
from cube.data.volumes.sets import sets_on
from cube.model import commands as c
from cube.model.commands.storage import ReportVolumes, SeenVolume
from cube.model.errors import BadConfig
from cube.model.job import VERSIONS_MAX, JobSpec
from cube.model.outcome import Done, Rejected
from cube.model.spelling import COMPOSE
from cube.model.storage.operations import Contents, DataDirectory, FailureCode, VolumeFailure
from cube.model.storage.streams import Database, RecordStream, StreamStep
from cube.scheduler import gathering, project_plans
from tests.fakes.scheduler_cluster import Cluster
from tests.support.scheduler.anonymous_volumes import write
from tests.support.volume_operations import assign_standby, complete, data_on, record_round

LINE = "x-cube: {max_loss: 1m}"
WEB = "web: {image: web, volumes: ['files:/files']}"
SQL = "sql: {image: mariadb, volumes: ['rows:/var/lib/mysql']}"
POSTGRES = "sql: {image: own, volumes: ['rows:/var/lib/postgresql/data']}"
CACHE = "cache: {image: redis}"
ETCD = [f"etcd{n}: {{image: etcd, volumes: ['v{n}:/data']}}" for n in (1, 2, 3)]
UNRELATED = [f"db{n}: {{image: mongo, volumes: ['v{n}:/data']}}" for n in (1, 2, 3)]
LEFT_OUT = {"files": "loses 60s", "v1": "waits", "v2": "waits", "v3": "waits"}
JOINED = {"files rows": "loses 60s"}
STREAMED = {"files": "loses 60s", "rows": "streams"}


def with_keys(service: str, keys: str) -> str:
    return f"{service[:-1]}, {keys}}}"


def reserving(service: str, memory: str) -> str:
    return with_keys(service, f"deploy: {{resources: {{reservations: {{memory: {memory}}}}}}}")


def project(*services: str, rows: str = "", line: str = LINE) -> JobSpec:
    """Return the project "wiki". `rows` holds the options of the volume of that name."""
    own = f"{{x-cube: {{{rows}}}}}" if rows else "null"
    volumes = f"volumes: {{files: null, rows: {own}, v1: null, v2: null, v3: null}}"
    text = f"name: wiki\n{line}\nservices: {{{', '.join(services)}}}\n{volumes}"
    composed = parse_compose(text.encode())
    assert isinstance(composed, Composed)
    return composed.spec


class Hosts(Cluster):
    """Three nodes with 8 GiB each."""

    def __init__(self, spec: JobSpec | None = None) -> None:
        super().__init__("a", "b", "c")
        if spec is not None:
            self.deploy(spec)

    def deploy(self, spec: JobSpec) -> None:
        assert not isinstance(self.submit(spec), Rejected)
        self.roll()

    def host_of(self, group: str) -> str:
        return self.state.name_of_node(self.live("wiki", group)[0].node_id)

    def protection(self) -> dict[str, str]:
        """Map the volumes of each set to what happens when its host dies."""
        found = {}
        for one in (one for node_id in self.state.nodes for one in sets_on(self.state, node_id)):
            protection = protection_of(self.state, one)
            for names in protection.standbys or [one.names]:
                label = " ".join(name.removeprefix("wiki_") for name in names)
                found[label] = "streams" if protection.standbys else "waits"
                if names == protection.copied:
                    found[label] = f"loses {protection.max_loss_ms // 1000}s"
        return found

    def warnings(self, spec: JobSpec) -> str:
        return "\n".join(project_plans.warnings(self.state, spec, spec.spelling(COMPOSE)))

    def obstacle(self, spec: JobSpec) -> str:
        return "; ".join(project_plans.obstacle(self.state, spec, spec.spelling(COMPOSE)) or ())

    def find_database(self, name: str) -> None:
        data = data_on(self, self.host_of("sql"), name)
        found = (DataDirectory("", 17),)
        seen = SeenVolume(name, data.engine_name, Contents.FILLED, databases=found)
        self.do(ReportVolumes(data.node_id, seen=(seen,)))

    def check_server(self, refusal: FailureCode | None = None, beside: str = "") -> None:
        home = self.host_of("sql")
        id_ = assign_standby(self, home, "c" if home != "c" else "b", "wiki_rows").id
        if refusal is None:
            database = Database(
                system_id="1", directory="/", owner="1:1", port=5432, version=1, beside=beside
            )
            verdict = RecordStream(id=id_, step=StreamStep.PREPARED, database=database)
        else:
            failure = VolumeFailure(refusal)
            verdict = RecordStream(id=id_, step=StreamStep.REFUSED, number=1, failure=failure)
        assert self.do(verdict) == Done()


@pytest.mark.parametrize(
    ("others", "rows", "expected", "warning"),
    [
        ([SQL], "", JOINED, ""),
        ([SQL.replace("mariadb", "web")], "", JOINED, ""),
        ([SQL.replace("mariadb", "postgres")], "", JOINED, ""),
        ([with_keys(SQL, "depends_on: [web]")], "", JOINED, ""),
        ([SQL], "backup: 1h", JOINED, ""),
        ([SQL], "max_loss: 30s", {"files rows": "loses 30s"}, ""),
        ([SQL], "max_loss: 'off'", {"files": "loses 60s", "rows": "waits"}, ""),
        ([SQL], "max_loss: 5m", {"files": "loses 60s", "rows": "loses 300s"}, "its own max_loss"),
        (
            [with_keys(SQL, "x-cube: {disposable: true}")],
            "",
            {"files": "loses 60s", "rows": "waits"},
            "",
        ),
        ([POSTGRES], "", STREAMED, ""),
        ([POSTGRES], "max_loss: 1h", STREAMED, ""),
        ([with_keys(SQL, "environment: {PGDATA: /var/lib/mysql/x}")], "", STREAMED, ""),
        ([with_keys(POSTGRES, "command: -c fsync=off")], "", JOINED, "fsync=off"),
        ([POSTGRES, "dump: {image: x, volumes: ['rows:/r']}"], "", STREAMED, ""),
        ([POSTGRES, POSTGRES.replace("sql:", "twin:", 1)], "", JOINED, "which of sql, twin"),
        (UNRELATED, "", {"files v1 v2 v3": "loses 60s"}, ""),
        ([with_keys(db, "command: --replSet rs") for db in UNRELATED], "", LEFT_OUT, "quorum"),
        ([with_keys(db, "command: db1 db2 db3") for db in UNRELATED], "", LEFT_OUT, "quorum"),
        (ETCD, "", LEFT_OUT, "quorum"),
        (ETCD[:2], "", {"files v1 v2": "loses 60s"}, ""),
    ],
)
def test_line_covers_all_data_without_options_of_its_own(
    others: list[str], rows: str, expected: dict[str, str], warning: str
) -> None:
    spec = project(WEB, *others, rows=rows)
    hosts = Hosts(spec)
    assert hosts.protection() == expected
    assert warning in hosts.warnings(spec) if warning else not hosts.warnings(spec)


def test_image_volume_joins_the_set_once_it_is_written() -> None:
    hosts = Hosts(project(WEB, CACHE))
    write(hosts, hosts.live("wiki", "cache")[0])
    assert hosts.protection() == {"cache-data files": "loses 60s"}


def test_application_with_workers_is_no_quorum() -> None:
    workers = "worker: {image: own, command: celery -A app, deploy: {replicas: 2}}"
    hosts = Hosts(project("app: {image: own}", workers))
    write(hosts, hosts.live("wiki", "app")[0])
    assert hosts.protection() == {"app-data": "loses 60s"}
    assert "does not cover app" in hosts.warnings(project("app: {image: own, scale: 2}", workers))


@pytest.mark.parametrize("sidecars", [[], ["dump: {image: x, volumes: ['files:/f']}"]])
def test_database_streams_after_a_sidecar_has_stopped_mounting_it(sidecars: list[str]) -> None:
    hosts = Hosts(project(WEB, POSTGRES, "dump: {image: x, volumes: ['rows:/r', 'files:/f']}"))
    hosts.deploy(project(WEB, POSTGRES, *sidecars))
    assert hosts.protection() == STREAMED


def test_volume_of_a_removed_replica_is_not_gathered() -> None:
    hosts = Hosts(project(with_keys(WEB, "scale: 2"), line=""))
    assert not gathering.gathering_fix(hosts.state, project(WEB))


def test_standby_is_set_aside_only_once_all_data_is_gone() -> None:
    hosts = Hosts(project(WEB, SQL))
    names = "wiki_files", "wiki_rows"
    standby = assign_standby(hosts, hosts.host_of("web"), "c", *names)
    record_round(hosts, standby.id)
    for contents in Contents.FILLED, Contents.EMPTY:
        for name in names:
            assert hosts.state.storage.standby(standby.id)
            seen = SeenVolume(name, name, contents, is_left_by_task=True)
            hosts.do(ReportVolumes(standby.source, seen=(seen,)))
    assert tuple(copy.name for copy in hosts.state.storage.set_aside) == names


def test_replicas_without_data_stay_spread() -> None:
    hosts = Hosts(project(SQL, "web: {image: web, deploy: {replicas: 3}}"))
    assert len({task.node_id for task in hosts.live("wiki", "web").values()}) == 3


def test_service_without_data_leaves_room_for_those_that_wait_for_it() -> None:
    waiting = with_keys(reserving(WEB, "5G"), "depends_on: [cache]")
    hosts = Hosts(project(SQL, waiting, reserving(CACHE, "5G")))
    assert hosts.protection() == JOINED


def test_volume_that_is_added_later_starts_on_the_projects_host() -> None:
    hosts = Hosts(project(SQL, "web: {image: web}", line=""))
    assert hosts.host_of("web") != hosts.host_of("sql")
    hosts.deploy(project(SQL, WEB))
    assert hosts.protection() == JOINED


def test_later_service_that_does_not_fit_runs_elsewhere_with_a_warning() -> None:
    hosts = Hosts(project(reserving(SQL, "5G")))
    spec = project(reserving(SQL, "5G"), reserving(WEB, "5G"))
    assert not hosts.obstacle(spec)
    hosts.deploy(spec)
    assert hosts.protection() == {"files": "loses 60s", "rows": "loses 60s"}
    assert "make room for sql, web" in gathering.gathering_fix(hosts.state, spec)


def test_line_can_be_added_after_one_move_and_removed_again() -> None:
    hosts = Hosts(project(WEB, SQL, line=""))
    [move] = gathering.needed_moves(hosts.state, project(WEB, SQL))
    complete(hosts, "move", move.source, move.target, (move.reference,))
    hosts.deploy(project(WEB, SQL))
    assert hosts.protection() == JOINED
    hosts.deploy(project(WEB, SQL, line=""))
    assert hosts.protection() == {"files": "waits", "rows": "waits"}


@pytest.mark.parametrize("first_line", [LINE, ""])
def test_database_is_recognised_by_its_data_directory(first_line: str) -> None:
    hosts = Hosts(project(WEB, SQL, line=first_line))
    hosts.find_database("wiki_rows")
    hosts.deploy(project(WEB, SQL))
    assert hosts.protection() == STREAMED


@pytest.mark.parametrize(
    ("refusal", "beside", "expected"),
    [
        (None, "", STREAMED),
        (FailureCode.ENGINE, "", STREAMED),
        (FailureCode.POSTGRES_TOO_OLD, "", JOINED),
        (FailureCode.NOT_POSTGRES, "", JOINED),
        (None, "/data/uploads", JOINED),
    ],
)
def test_unsuitable_server_joins_the_other_data_until_it_is_restarted(
    refusal: FailureCode | None, beside: str, expected: dict[str, str]
) -> None:
    hosts = Hosts(project(WEB, POSTGRES))
    hosts.check_server(refusal, beside)
    hosts.find_database("wiki_rows")
    for number in range(VERSIONS_MAX + 1):
        hosts.deploy(project(with_keys(WEB, f"command: v{number}"), POSTGRES))
    hosts.do(c.RestartJob("wiki"))
    assert hosts.protection() == expected
    hosts.do(c.RestartJob("wiki", group="sql"))
    assert hosts.protection() == STREAMED


def test_accepted_server_never_falls_back_to_rounds() -> None:
    hosts = Hosts(project(WEB, POSTGRES))
    hosts.check_server()
    hosts.check_server(FailureCode.UNSAFE_SETTING)
    assert hosts.protection() == STREAMED


@pytest.mark.parametrize(
    ("mount", "problem"),
    [
        ("/srv/files:/files", "web, which keeps /srv/files on its host"),
        ("/var/run/docker.sock:/var/run/docker.sock:ro", "web, which .* Docker's socket"),
    ],
)
def test_service_that_is_tied_to_its_host_is_named(mount: str, problem: str) -> None:
    web = WEB.replace("files:/files", mount)
    with pytest.raises(BadConfig, match=f"x-cube.max_loss: cannot protect {problem}"):
        project(web, SQL)
    for keys in "x-cube: {disposable: true}", "deploy: {mode: global}":
        assert project(with_keys(web, keys), SQL).max_loss_ms


@pytest.mark.parametrize(
    "mount", ["/etc/localtime:/etc/localtime", "/srv/ca:/ca:ro", "/dev/shm:/s"]
)
def test_host_path_without_data_is_accepted(mount: str) -> None:
    assert project(WEB.replace("files:/files", mount), SQL).max_loss_ms


def test_two_nodes_copy_a_database_and_imply_a_manual_failover() -> None:
    hosts = Hosts()
    hosts.down("c")
    assert not hosts.obstacle(project(WEB, SQL))
    assert hosts.do(c.RemoveNode(hosts.node("c"))) == Done()
    spec = project(WEB, POSTGRES)
    assert not hosts.obstacle(spec)
    assert "an automatic failover needs 3 nodes" in hosts.warnings(spec)
    hosts.deploy(spec)
    assert hosts.protection() == {"files": "loses 60s", "rows": "loses 60s"}
    sets = sets_on(hosts.state, hosts.node(hosts.host_of("web")))
    assert not protection_of(hosts.state, sets[0]).is_automatic


@pytest.mark.parametrize(
    "services",
    [
        [reserving(SQL, "5G"), reserving(WEB, "5G")],
        [with_keys(SQL, "deploy: {placement: {constraints: [node.hostname == a]}}"), WEB],
    ],
)
def test_set_that_two_hosts_cannot_run_is_refused_with_a_way_out(services: list[str]) -> None:
    hosts = Hosts()
    assert 'volumes.rows.x-cube.max_loss: "off"' in hosts.obstacle(project(*services))
    assert not hosts.obstacle(project(*services, rows="max_loss: 'off'"))
