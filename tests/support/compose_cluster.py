"""A simulated cluster to which tests deploy the compose project `shop`."""

from typing import Any

from msgspec.structs import replace

from cube.data.deploys.replica_volumes import with_sharing
from cube.manager.forecast import forecast, forecast_job
from cube.manager.host_loss import HostLoss
from cube.model import commands as c
from cube.model.cluster import Job
from cube.model.commands.storage import ReportVolumes, SeenVolume
from cube.model.diagnostics.forecast import Forecast, Surroundings
from cube.model.ids import JobId
from cube.model.outcome import JobAccepted
from cube.model.storage.operations import Contents
from cube.model.task import Task
from tests.fakes.scheduler_cluster import Cluster
from tests.support.compose.hostpaths import directory, file, mounted
from tests.unit.compose.composing import composed

Tree = dict[str, Any]
VOTERS = Surroundings(voters=frozenset("xyz"))
LINE: Tree = {"x-cube": {"max_loss": "1m"}}
# Git tracks all of ./code, and nothing in ./photos.
FILES = mounted(app_conf=file(), code=directory(app_py=b"1"), photos=directory(a_txt=b"1"))
UNTRACKED = {"shop.code": (), "shop.photos": ("",)}


def service(image: str, *volumes: str, **more: Any) -> Tree:
    return {"image": image, "volumes": list(volumes), **more}


class ComposeCluster(Cluster):
    """A cluster that converts a file as an agent does. Replicas share volumes if `may_share`."""

    def __init__(self, nodes: str = "abc") -> None:
        super().__init__(*nodes)
        self.may_share = True

    @property
    def shop(self) -> Job:
        job = self.state.job_named("shop")
        assert job is not None
        return job

    def command(self, services: Tree, **top: Any) -> c.SubmitJob:
        volumes = {"uploads": {}, "tables": {}} | top.pop("volumes", {})
        project = composed({"name": "shop", "services": services, "volumes": volumes, **top}, FILES)
        for value in project.to_store:
            if value.ref.key not in self.state.stored:
                self.do(c.StoreVersion(value.ref.kind, value.ref.name, value.data, len(value.data)))
        checkout = replace(project.checkout, untracked=UNTRACKED)
        spec = with_sharing(self.state, project.spec, "compose" if self.may_share else "", checkout)
        return c.SubmitJob(spec, JobId(f"j{self.state.index}"), format="compose", checkout=checkout)

    def deploy(self, services: Tree, **top: Any) -> JobAccepted:
        outcome = self.do(self.command(services, **top))
        assert isinstance(outcome, JobAccepted), outcome
        self.roll()
        return outcome

    def fill_standbys(self) -> None:
        simulation = HostLoss(self.state, self.now_ms, VOTERS)
        simulation.roll_out(self.shop.id)
        self.state = simulation.state
        self.now_ms = simulation.now_ms

    def see(self, volume: str, node: str, *, is_unchanged: bool) -> None:
        seen = SeenVolume(volume, volume, Contents.FILLED, is_unchanged=is_unchanged)
        self.do(ReportVolumes(self.node(node), seen=(seen,)))

    def tasks_of(self, group: str = "web") -> list[Task]:
        return list(self.live("shop", group).values())

    def hosts(self, group: str = "web") -> list[str]:
        return sorted(self.state.name_of_node(task.node_id) for task in self.tasks_of(group))

    def forecast(self) -> Forecast:
        return forecast(self.state, self.now_ms, VOTERS)

    def preview(self, services: Tree, **top: Any) -> Forecast:
        command = self.command(services, **top)
        return forecast_job(self.state, self.now_ms, VOTERS, "shop", command)
