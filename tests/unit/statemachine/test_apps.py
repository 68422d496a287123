"""Tests for application isolation.

Every command and job file key must be classified according to its effect on isolation.
"""

from typing import Any, get_args
from unittest import mock

import msgspec
import pytest

from cube.api.security.app_scope import shows_event
from cube.model import commands as c
from cube.model import job as s
from cube.model.autoscaling import Autoscale
from cube.model.cluster import Job
from cube.model.deployment import DeploymentAction, DeploymentStatus, DeploymentStep
from cube.model.events import ConfigEvent
from cube.model.ids import NodeId
from cube.model.images.repository import digest_of
from cube.model.middlewares import BasicAuth, Middleware
from cube.model.network.addressing import RANGES, SERVICE_NUMBER_MAX, NetworkSettings
from cube.model.outcome import Outcome, Rejected, RejectReason
from cube.model.security.apps import AppAction, ChangeApp, has_prefix
from cube.model.security.trust import TokenRole, secret_hash
from cube.model.storage.stored_values import StoredKind
from cube.statemachine.handlers import apps, volumes
from cube.statemachine.snapshot import dump, load
from tests.support.builders import Machine, facts, group, job
from tests.support.scheduler.apps import SHOP, config, push, submit

SHOP_DB = (s.MountSpec(s.MountType.VOLUME, "/d", "shop_db"),)

# Two sets of fields for each struct. The first set is read by cube.model.security.app_names. The
# second set affects only the job itself.
FIELDS: dict[Any, tuple[str, str]] = {
    s.JobSpec: (
        "name groups priority",
        "type meta cron volumes external confidential max_loss_ms failover",
    ),
    s.VolumeOptions: (
        "",
        """backup_ms keep_daily keep_weekly keep_monthly pause_max_ms before external move
        max_loss_ms is_backup_explicit is_pause_max_explicit""",
    ),
    s.GroupSpec: (
        "driver image env depends_on ports mounts docker networks ingress env_services user ulimits "
        "own_sites "
        "middlewares",
        """count command entrypoint working_dir stop_signal stop_timeout_ms shutdown_delay_ms time_limit_ms
        at_most_one on_partition lost_after_ms resources cpu_max_milli memory_max_bytes pids checks restart
        reschedule update placement aliases internal one_shot everywhere depends_on_started
        depends_on_restart
        network_aliases endpoint_mode links templates ingress_image_port ingress_tls autoscale disposable
        ingress_h2c ingress_sticky_cookie shares_volumes cron""",
    ),
    s.DockerOptions: (
        """privileged network_mode cap_add devices gpus security_opt labels registry_secret sysctls
        device_cgroup_rules pid ipc uts cgroup userns_mode ulimits post_start pre_stop metadata""",
        """init cap_drop shm_size_bytes memory_swap_bytes read_only dns extra_hosts hostname pull
        tty stdin_open group_add dns_opt dns_search domainname healthcheck new_privileges volumes
        platform log_file_bytes log_files""",
    ),
    s.PortSpec: ("host any_host publish count protocol", "target address"),
    s.MountSpec: (
        "type source fs_type options options_secret read_only create",
        "target size_bytes mode uid gid exec shared copy_to no_copy subpath",
    ),
    s.CheckSpec: (
        "",
        """name type port path command interval_ms timeout_ms start_period_ms healthy_after
        unhealthy_after on_failure""",
    ),
    Autoscale: ("", "min max cpu_permille scale_down_after_ms"),
    BasicAuth: ("secret", "user_header"),
    Middleware: (
        "basic_auth",
        """sites redirect_from redirect_to redirect_permanent strip_prefixes request_headers
        response_headers compress allow""",
    ),
    s.Hook: ("privileged", "command user working_dir env"),
    s.Placement: ("", "policy spread_over max_per_node constraints affinities"),
}
FOR_APPS = """SubmitJob ScaleJob RestartJob RollBackJob SteerDeployment StopJob StartJob TriggerJob
    StartOneOff PurgeJob StartBackup StartProjectOperation StartVerification
    DeleteJob RestartTask StopTask NoteExec StoreVersion RemoveStored PushImage RemoveImage Noop"""
NOT_FOR_APPS = """InitCluster ChangeSettings RaiseLevel StartRebalance CorrectTime RegisterNode
    StartMove StartRestore StartClone StartFailover StartImport StartUndo StartCheck StartUpgrade
    SetNodeStatus AnnounceRestart SetEligibility SetDrain SetLabels RemoveNode RelocateVolume ApplyPlan
    ReportTasks InitTrust CreateJoinToken UseJoinToken RemoveJoinToken CreateToken
    RemoveToken InstallGossipKey UseGossipKey RemoveGossipKey BeginCaRotation ResealSecrets
    NoteTxtRecords NoteExpiry LockOut
    EndRotationPhase AdvanceCertificate ForgetCertificates ChangeApp RevokeTokens AutoscaleGroup
    NoteTokenUse AdvanceVolumeOperation ForgetVolumeCopy ClaimRepository
    RecordDnsNames TakeOverRecords
    RecordNewRepository AddNotifyTarget RemoveNotifyTarget RecordFindings RecordDelivery
    RecordRepositoryCheck RecordUnchanged AssignStandby EndStandby RecordStandbyRound FenceFailover
    LeaseAddress RecordStream ReleaseCommits StartStandbyTask RecordArchive RecordCommits
    RecordSalvage RecordStandbyProgress RecordSaving RecordServer StartTestCopy EndVerification
    OpenTestCopy AcknowledgeFailover ReportVolumes AdoptVolume AnnounceShutdown ReportImage RecordLookups"""


def is_forbidden(outcome: Outcome) -> bool:
    return isinstance(outcome, Rejected) and outcome.reason is RejectReason.FORBIDDEN


@pytest.fixture
def machine() -> Machine:
    machine = Machine()
    token = c.CreateToken("0000000a", secret_hash(b"s"), TokenRole.DEPLOYER, app="shop")
    admin = submit("shop-admin", image="shop/base", networks=("shop_back",))
    images = (push("bank/web"), push("vault"))
    for body in (token, submit("bank"), admin, config("bank.conf"), *images):
        assert not isinstance(machine.do(body), Rejected)
    return machine


def test_every_spec_field_and_command_is_classified_for_application_isolation() -> None:
    for struct, lists in FIELDS.items():
        assert set(struct.__struct_fields__) == set(" ".join(lists).split())
    commands = {command_type.__name__ for command_type in get_args(c.Body)}
    assert commands == {*FOR_APPS.split(), *NOT_FOR_APPS.split()}


@pytest.mark.parametrize("read_only", [True, False])
def test_application_may_only_read_the_time_zone(machine: Machine, read_only: bool) -> None:
    mount = s.MountSpec(s.MountType.BIND, "/etc/localtime", "/etc/localtime", read_only)
    assert is_forbidden(machine.do(submit("shop", mounts=(mount,)), actor=SHOP)) != read_only


def test_app_token_can_create_and_change_resources_of_its_application(machine: Machine) -> None:
    for body in (
        push("shop/web"),
        config("shop.conf", "shop"),
        submit("shop", image="shop/web:1"),
        c.ScaleJob("shop", {"web": 2}),
        c.RollBackJob("shop"),
        c.DeleteJob("shop"),
    ):
        assert not isinstance(machine.do(body, actor=SHOP), Rejected), body
    assert load(dump(machine.state)).apps == machine.state.apps


@pytest.mark.parametrize(
    "body",
    [
        submit("bank"),
        submit("shop-admin"),
        submit("shopping"),
        c.DeleteJob("bank"),
        c.ScaleJob("bank", {"web": 0}),
        config("bank.conf"),
        config("shop.conf", "bank"),
        push("postgres"),
        push("shop/base"),
        c.RemoveImage("bank/web", "1"),
        ChangeApp("shop", AppAction.GRANT, ("allow=bind",)),
    ],
)
def test_app_token_cannot_change_resources_outside_its_application(
    machine: Machine, body: c.Body
) -> None:
    assert is_forbidden(machine.do(body, actor=SHOP))


@pytest.mark.parametrize(
    ("changes", "name"),
    [
        ({"mounts": (s.MountSpec(s.MountType.CONFIG, "/c", "bank.conf"),)}, "config=bank.conf"),
        ({"mounts": (s.MountSpec(s.MountType.VOLUME, "/d", "bank_db"),)}, "volume=bank_db"),
        ({"networks": ("shop_back",)}, "network=shop_back"),
        ({"depends_on": ("bank/web",)}, "job=bank"),
        ({"env_services": {"BANK": "bank.web.80"}}, "job=bank"),
        ({"image": "bank/web:1"}, "image=bank/web"),
        ({"image": "localhost:7705/bank/web:1"}, "registry=localhost:7705"),
        ({"image": "docker.io/bank/web:1"}, "image=bank/web"),
        ({"image": "index.docker.io/bank/web"}, "image=bank/web"),
        ({"image": "library/vault"}, "image=vault"),
        ({"image": "docker.io/vault:1"}, "image=vault"),
        ({"image": f"nginx@{digest_of(b'vault')}"}, "image=vault"),
        ({"image": "registry.example.com/web"}, "registry=registry.example.com"),
        ({"image": "localhost/web"}, "registry=localhost"),
        ({"image": "Host/web"}, "registry=Host"),
        ({"image": "3"}, "registry=local"),
        ({"image": "sha256:3"}, "registry=local"),
        ({"ingress": ("bank.example.com",)}, "site=bank.example.com"),
        ({"own_sites": ("bank.example.com",)}, "site=bank.example.com"),
        ({"ports": {"http": s.PortSpec(80, publish=8080)}}, "port=8080"),
        ({"ports": {"http": s.PortSpec(80, any_host=True)}}, "port=any"),
        ({"ports": {"rtp": s.PortSpec(80, publish=8080, count=9000)}}, "port=8080-17079"),
        ({"driver": s.DriverName.PROCESS}, "allow=process"),
        ({"docker": s.DockerOptions(privileged=True)}, "allow=privileged"),
        ({"docker": s.DockerOptions(network_mode="bridge")}, "allow=bridge"),
        ({"ulimits": (s.Ulimit("rtprio", 0, 1),)}, "allow=realtime"),
        ({"ulimits": (s.Ulimit("nice", 0, 21),)}, "allow=realtime"),
        ({"docker": s.DockerOptions(ulimits=(s.Ulimit("rtprio", -1, -1),))}, "allow=realtime"),
    ],
)
def test_job_needs_a_grant_to_use_resources_outside_its_application(
    machine: Machine, changes: dict[str, Any], name: str
) -> None:
    assert is_forbidden(machine.do(submit("shop", **changes), actor=SHOP))
    machine.do(ChangeApp("shop", AppAction.GRANT, (name,)))
    assert not isinstance(machine.do(submit("shop", **changes), actor=SHOP), Rejected)
    machine.do(submit("shop"), actor=SHOP)
    machine.do(ChangeApp("shop", AppAction.REVOKE, (name,)))
    assert is_forbidden(machine.do(c.RollBackJob("shop"), actor=SHOP))


@pytest.mark.parametrize(
    ("user", "name"),
    [
        ("root", "allow=root"),
        ("0", "allow=root"),
        ("ann:root", "allow=root"),
        ("postgres", "allow=user:postgres"),
        ("70001", "allow=user:70001"),
        ("ann:docker", "allow=user:ann:docker"),
    ],
)
def test_process_task_needs_permission_to_run_as_the_host_user_that_it_requests(
    machine: Machine, user: str, name: str
) -> None:
    assert not isinstance(machine.do(submit("shop-web", user=user), actor=SHOP), Rejected)
    machine.do(ChangeApp("shop", AppAction.GRANT, ("allow=process",)))
    machine.do(ChangeApp("shop", AppAction.GRANT, ("allow=user:ann",)))
    body = submit("shop", driver=s.DriverName.PROCESS, user=user)
    assert is_forbidden(machine.do(body, actor=SHOP))
    machine.do(ChangeApp("shop", AppAction.GRANT, (name,)))
    assert not isinstance(machine.do(body, actor=SHOP), Rejected)


def test_command_sent_with_a_removed_token_is_rejected(machine: Machine) -> None:
    machine.do(c.RemoveToken("0000000a"))
    assert is_forbidden(machine.do(c.DeleteJob("bank"), actor=SHOP))


def test_job_outside_any_application_cannot_run_an_image_owned_by_an_application(
    machine: Machine,
) -> None:
    machine.do(push("shop"), actor=SHOP)
    assert is_forbidden(machine.do(submit("bank", image="shop:1")))


def test_rejections_do_not_name_jobs_of_other_applications(machine: Machine) -> None:
    machine.do(config("shop.conf"), actor=SHOP)
    machine.do(push("shop/web"), actor=SHOP)
    machine.do(ChangeApp("bank", AppAction.ASSIGN, ("job=bank",)))
    shared = ("site=a.org", "port=8080", "port=8081")
    machine.do(ChangeApp("shop", AppAction.GRANT, shared))
    machine.do(ChangeApp("bank", AppAction.GRANT, (*shared, "config=shop.conf", "image=shop/web")))
    bank = submit(
        "bank",
        image="shop/web:1",
        ingress=("a.org",),
        ports={"http": s.PortSpec(80, publish=8080), "other": s.PortSpec(81, host=8081)},
        mounts=(s.MountSpec(s.MountType.CONFIG, "/c", "shop.conf"),),
    )
    assert not isinstance(machine.do(bank), Rejected)
    for body in (
        submit("shop", ingress=("a.org",)),
        submit("shop", ports={"http": s.PortSpec(80, publish=8080)}),
        submit("shop", ports={"http": s.PortSpec(80, publish=8081)}),
        c.RemoveStored(StoredKind.CONFIG, "shop.conf"),
        c.RemoveImage("shop/web", "1"),
    ):
        outcome = machine.do(body, actor=SHOP)
        assert isinstance(outcome, Rejected), body
        assert "outside this application" in outcome.message
        assert "bank" not in outcome.message


@pytest.mark.parametrize("name", ["bank.conf", "missing.conf"])
def test_using_a_config_of_another_application_is_forbidden_whether_or_not_it_exists(
    machine: Machine, name: str
) -> None:
    mounts = (s.MountSpec(s.MountType.CONFIG, "/c", name),)
    assert is_forbidden(machine.do(submit("shop", mounts=mounts), actor=SHOP))


def test_jobs_can_share_a_site_that_was_granted_to_their_application(machine: Machine) -> None:
    machine.do(ChangeApp("shop", AppAction.GRANT, ("site=a.org",)))
    for body in (submit("shop", ingress=("a.org",)), submit("shop-api", ingress=("a.org/api",))):
        assert not isinstance(machine.do(body, actor=SHOP), Rejected)


def shop_job(machine: Machine) -> Job:
    found = machine.state.job_named("shop")
    assert found is not None
    return found


def test_config_updates_do_not_reach_a_running_job_after_its_grant_is_revoked(
    machine: Machine,
) -> None:
    machine.do(ChangeApp("shop", AppAction.GRANT, ("config=bank.conf",)))
    mounts = (s.MountSpec(s.MountType.CONFIG, "/c", "bank.conf"),)
    machine.do(submit("shop", mounts=mounts), actor=SHOP)
    machine.do(c.StoreVersion(StoredKind.CONFIG, "bank.conf", b"2", 1))
    machine.do(ChangeApp("shop", AppAction.REVOKE, ("config=bank.conf",)))
    machine.do(c.StoreVersion(StoredKind.CONFIG, "bank.conf", b"3", 1))
    assert shop_job(machine).versions[-1].uses == {"config/bank.conf": 2}


def test_cron_job_with_revoked_grant_skips_its_runs(machine: Machine) -> None:
    machine.do(ChangeApp("shop", AppAction.GRANT, ("allow=process",)))
    body = submit("shop", driver=s.DriverName.PROCESS)
    cron = s.CronSpec("* * * * *", overlap=s.Overlap.ALLOW)
    spec = msgspec.structs.replace(body.spec, type=s.JobType.CRON, cron=cron)
    machine.do(c.SubmitJob(spec, body.new_id), actor=SHOP)
    for change in (push("nginx"), ChangeApp("shop", AppAction.REVOKE, ("allow=process",))):
        machine.do(change)
        before, machine.now_ms = machine.now_ms, machine.now_ms + 60_000
        due = c.RunStep(body.new_id, 1, before, machine.now_ms, starts=True)
        machine.do(c.ApplyPlan(machine.term, "seed", run_steps=(due,)))
    state = shop_job(machine).cron
    assert state is not None
    assert [run.status.value for run in state.runs] == ["running", "skipped"]
    assert "may not use allow=process" in state.runs[-1].message


def test_waiting_run_fails_instead_of_starting_once_its_grant_is_revoked(machine: Machine) -> None:
    machine.do(ChangeApp("shop", AppAction.GRANT, ("allow=process",)))
    body = submit("shop", driver=s.DriverName.PROCESS, count=0, cron=s.CronSpec("0 3 * * *"))
    machine.do(body, actor=SHOP)
    machine.do(c.TriggerJob("shop"), actor=SHOP)
    machine.do(ChangeApp("shop", AppAction.REVOKE, ("allow=process",)))
    [waiting] = machine.state.runs_of(shop_job(machine))
    placement = c.RunPlacement(waiting.id, 1, NodeId("n1"))
    machine.do(c.ApplyPlan(machine.term, "seed", run_placements=(placement,)))
    [run] = shop_job(machine).schedules[0].runs
    assert (run.status, machine.state.tasks_of_job(waiting.id)) == ("failed", [])
    assert "may not use allow=process" in run.message


def verdict(machine: Machine, version: int, status: DeploymentStatus) -> c.ApplyPlan:
    step = DeploymentStep("id-shop", version, status, "", roll_back=True)
    return c.ApplyPlan(machine.term, "seed", deployments=(step,))


def deploy_without_revoked_grant(machine: Machine, *, is_revoked_first: bool) -> None:
    """Deploy a privileged version 1, revoke its permission and start deploying version 2."""
    machine.do(ChangeApp("shop", AppAction.GRANT, ("allow=privileged",)))
    machine.do(submit("shop", docker=s.DockerOptions(privileged=True)), actor=SHOP)
    machine.do(verdict(machine, 1, DeploymentStatus.SUCCESSFUL))
    revoke = ChangeApp("shop", AppAction.REVOKE, ("allow=privileged",))
    for body in (revoke, submit("shop")) if is_revoked_first else (submit("shop"), revoke):
        assert not isinstance(machine.do(body), Rejected)


@pytest.mark.parametrize("is_revoked_first", [True, False])
@pytest.mark.parametrize("is_by_hand", [True, False])
def test_failed_deployment_does_not_roll_back_to_a_version_that_needs_a_revoked_permission(
    machine: Machine, is_revoked_first: bool, is_by_hand: bool
) -> None:
    deploy_without_revoked_grant(machine, is_revoked_first=is_revoked_first)
    if is_by_hand:
        machine.do(c.SteerDeployment("shop", 2, DeploymentAction.FAIL), actor=SHOP)
    else:
        machine.do(verdict(machine, 2, DeploymentStatus.FAILED))
    after = shop_job(machine)
    assert (after.version, after.deployments[-1].status) == (2, DeploymentStatus.FAILED)


@pytest.mark.parametrize("is_revoked_first", [True, False])
def test_restarted_job_does_not_fall_back_to_a_version_that_needs_a_revoked_permission(
    machine: Machine, is_revoked_first: bool
) -> None:
    deploy_without_revoked_grant(machine, is_revoked_first=is_revoked_first)
    machine.do(c.StopJob("shop"), actor=SHOP)
    machine.do(c.StartJob("shop"), actor=SHOP)
    after = shop_job(machine)
    assert after.stopped or after.deployments[-1].from_version == 0


@pytest.mark.parametrize(
    "body",
    [
        submit("shop-eu", mounts=(s.MountSpec(s.MountType.VOLUME, "/d", "shop_eu_data"),)),
        submit("shop-eu", networks=("shop-eu_back",)),
        submit("shop-eu", mounts=(s.MountSpec(s.MountType.CONFIG, "/c", "shop-eu.conf"),)),
        config("shop-eu.conf", "shop-eu"),
    ],
)
@pytest.mark.usefixtures("unowned_volumes")
def test_resources_claimed_by_an_application_are_denied_to_a_similarly_named_project(
    machine: Machine, body: c.Body
) -> None:
    mounts = (s.MountSpec(s.MountType.VOLUME, "/d", "shop_eu_data"),)
    machine.do(config("shop-eu.conf"), actor=SHOP)
    machine.do(submit("shop", mounts=mounts, networks=("shop-eu_back",)), actor=SHOP)
    assert is_forbidden(machine.do(body))
    assert not isinstance(machine.do(submit("shop-backup", mounts=mounts)), Rejected)


@pytest.mark.parametrize(
    "neighbour",
    [
        c.CreateToken("0000000b", secret_hash(b"s"), TokenRole.DEPLOYER, app="shop-eu"),
        submit("shop-eu"),
    ],
    ids=["application", "job"],
)
def test_new_name_belongs_to_the_application_or_job_whose_name_is_its_longest_prefix(
    machine: Machine, neighbour: c.Body
) -> None:
    machine.do(neighbour)
    for body in (
        submit("shop-eu-api"),
        submit("shop", mounts=(s.MountSpec(s.MountType.VOLUME, "/d", "shop-eu_data"),)),
        submit("shop", networks=("shop-eu_back",)),
        config("shop-eu.conf"),
        push("shop-eu"),
        push("shop-eu/web"),
    ):
        assert is_forbidden(machine.do(body, actor=SHOP)), body
    machine.do(ChangeApp("shop", AppAction.ASSIGN, ("job=shop-eu-db",)))
    for body in (submit("shop-europe"), submit("shop-eu-db"), config("shop-eu-db.conf")):
        assert not isinstance(machine.do(body, actor=SHOP), Rejected), body


@pytest.mark.parametrize(
    "name", ["site=https://a.org", "site=A.org", "site=a.org:443", "site=a.org/", "port=65536"]
)
def test_grant_that_no_job_could_match_is_rejected(machine: Machine, name: str) -> None:
    assert isinstance(machine.do(ChangeApp("shop", AppAction.GRANT, (name,))), Rejected)
    valid = ("site=a.org", "site=a.org/Shop", "port=65535/udp")
    assert not isinstance(machine.do(ChangeApp("shop", AppAction.GRANT, valid)), Rejected)


def test_rejected_command_on_a_task_of_another_application_does_not_reveal_the_job_name() -> None:
    machine = Machine("n1")
    machine.do(c.CreateToken("0000000a", secret_hash(b"s"), TokenRole.DEPLOYER, app="shop"))
    task = machine.running(job("bank"))[0]
    outcome = machine.do(c.StopTask(task.id), actor=SHOP)
    assert isinstance(outcome, Rejected)
    assert "bank" not in outcome.message


def test_application_can_use_an_image_without_a_grant_if_it_owns_an_image_with_the_same_digest(
    machine: Machine,
) -> None:
    same = msgspec.structs.replace(push("vault"), repository="shop/vault")
    for body in (same, submit("shop", image=f"shop/vault@{same.image.digest}")):
        assert not isinstance(machine.do(body, actor=SHOP), Rejected)


def test_application_can_use_a_public_registry_without_a_grant(machine: Machine) -> None:
    assert not isinstance(machine.do(submit("shop", image="ghcr.io/a/b"), actor=SHOP), Rejected)


@pytest.mark.parametrize("action", [AppAction.ASSIGN, AppAction.RELEASE])
def test_application_keeps_its_claim_on_a_volume_until_an_operator_assigns_or_releases_it(
    machine: Machine, action: AppAction
) -> None:
    machine.do(submit("shop", mounts=SHOP_DB), actor=SHOP)
    assert load(dump(machine.state)).apps["shop"].claimed == ("volume=shop_db",)
    machine.do(ChangeApp("shop", action, ("volume=shop_db",)))
    assert machine.state.apps["shop"].claimed == ()
    # Restarting the job claims the volume again if it was released.
    machine.do(c.RestartJob("shop"))
    assert bool(machine.state.apps["shop"].claimed) is (action is AppAction.RELEASE)


def test_job_assigned_to_an_application_keeps_the_data_in_its_volumes(machine: Machine) -> None:
    machine.do(submit("shop", mounts=SHOP_DB))
    machine.do(ChangeApp("shop", AppAction.ASSIGN, ("job=shop",)))
    record = machine.state.apps["shop"]
    assert ("volume=shop_db" in record.owned, record.claimed) == (True, ())


SHOP_CONF = (s.MountSpec(s.MountType.CONFIG, "/c", "shop.conf"),)


def test_app_token_cannot_redeploy_a_job_with_a_revoked_grant(machine: Machine) -> None:
    machine.do(ChangeApp("shop", AppAction.GRANT, ("allow=process",)))
    machine.do(config("shop.conf"), actor=SHOP)
    machine.do(submit("shop", driver=s.DriverName.PROCESS, mounts=SHOP_CONF), actor=SHOP)
    machine.do(c.SteerDeployment("shop", 1, DeploymentAction.PAUSE), actor=SHOP)
    machine.do(ChangeApp("shop", AppAction.REVOKE, ("allow=process",)))
    for action in (DeploymentAction.RESUME, DeploymentAction.PROMOTE):
        assert is_forbidden(machine.do(c.SteerDeployment("shop", 1, action), actor=SHOP))
    machine.do(c.StoreVersion(StoredKind.CONFIG, "shop.conf", b"2", 1), actor=SHOP)
    assert shop_job(machine).version == 1
    machine.do(c.StoreVersion(StoredKind.CONFIG, "shop.conf", b"3", 1))
    assert shop_job(machine).version == 2


def test_command_results_do_not_reveal_other_jobs_that_use_a_config_or_form_a_dependency_cycle(
    machine: Machine,
) -> None:
    machine.do(config("shop.conf"), actor=SHOP)
    machine.do(submit("shop"), actor=SHOP)
    machine.do(submit("bank", mounts=SHOP_CONF, depends_on=("shop/web",)))
    machine.do(submit("mail", depends_on=("bank/web",)))
    machine.do(ChangeApp("shop", AppAction.GRANT, ("job=mail",)))
    for body in (
        c.StoreVersion(StoredKind.CONFIG, "shop.conf", b"2", 1),
        submit("shop", depends_on=("mail/web",)),
    ):
        outcome = machine.do(body, actor=SHOP)
        assert not is_forbidden(outcome)
        assert "bank" not in repr(outcome)


@pytest.mark.parametrize("actor", [SHOP, "test"])
@pytest.mark.parametrize("letter", ["x", "😀"])
def test_rejection_message_containing_a_long_name_is_shortened_before_it_is_stored(
    machine: Machine, actor: str, letter: str
) -> None:
    before = len(dump(machine.state))
    assert isinstance(machine.do(c.StopJob(letter * 7_000), actor=actor), Rejected)
    assert len(dump(machine.state)) - before < 1_200


def test_application_cannot_evict_the_volume_records_of_other_deleted_jobs(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(volumes, "RETIRED_MAX", 3)
    machine.do(c.RegisterNode(facts("n1")))
    for name, count, actor in (("bank", 1, "test"), ("shop", 4, SHOP)):
        mounts = (s.MountSpec(s.MountType.VOLUME, "/d", f"{name}_db"),)
        machine.do(submit(name, count=count, mounts=mounts), actor=actor)
        machine.assign(name, "web", range(count))
        machine.do(c.DeleteJob(name), actor=actor)
    kept = {job_id: len(records) for job_id, records in machine.state.volumes.items()}
    assert kept == {"retired/bank": 1, "retired/shop": 2}


def test_new_groups_get_service_addresses_until_no_free_addresses_remain(machine: Machine) -> None:
    machine.do(c.ChangeSettings(network=NetworkSettings(enabled=True, range=RANGES[0])))
    machine.do(submit("shop"), actor=SHOP)
    free = {1, SERVICE_NUMBER_MAX}
    numbers = set(range(1, SERVICE_NUMBER_MAX + 1)) - free - set(machine.state.service_numbers)
    hoarder = shop_job(machine)
    addresses = hoarder.addresses | {f"g{number}": number for number in numbers}
    jobs = machine.state.jobs.set(hoarder.id, msgspec.structs.replace(hoarder, addresses=addresses))
    machine.state = load(dump(msgspec.structs.replace(machine.state, jobs=jobs)))
    machine.submit(job("blog", {name: group() for name in "abc"}))
    blog = machine.state.job_named("blog")
    assert blog is not None
    assert blog.addresses == {"a": SERVICE_NUMBER_MAX, "b": 1}


def test_storing_a_config_or_claiming_a_name_does_not_rescan_unchanged_job_specs(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine.do(config("shop.conf"), actor=SHOP)
    machine.do(submit("shop", mounts=SHOP_CONF), actor=SHOP)
    monkeypatch.delattr("cube.statemachine.specs.encode_content")
    monkeypatch.delattr("cube.model.security.app_names.refs_of")
    for body in (c.StoreVersion(StoredKind.CONFIG, "shop.conf", b"2", 1), config("shop.new")):
        assert not isinstance(machine.do(body, actor=SHOP), Rejected)


def test_application_that_claims_a_name_cannot_see_earlier_events_for_that_name(
    machine: Machine,
) -> None:
    machine.do(config("shop.old"))
    event, index = ConfigEvent("shop.old", "set", 1), machine.state.index
    machine.do(c.RemoveStored(StoredKind.CONFIG, "shop.old"))
    assert not isinstance(machine.do(config("shop.old"), actor=SHOP), Rejected)
    assert not shows_event(machine.state, "shop", event, index)
    assert shows_event(machine.state, "shop", event, machine.state.index)
    machine.do(ChangeApp("shop", AppAction.RELEASE, ("config=shop.old",)))
    machine.do(ChangeApp("shop", AppAction.ASSIGN, ("config=shop.old",)))
    assert shows_event(machine.state, "shop", event, index)


def test_claiming_names_does_not_compare_each_name_with_every_job(machine: Machine) -> None:
    for number in range(50):
        machine.do(submit(f"shop-{number}"), actor=SHOP)
    names = [f"volume=shop_{number}" for number in range(50)]
    with mock.patch.object(apps, "has_prefix", wraps=has_prefix) as compare:
        assert apps.free_names(machine.state, "shop", names) == names
    assert compare.call_count <= 3 * len(names)
