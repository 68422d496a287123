"""Hypothesis strategies that generate sequences of plausible and arbitrary commands."""

from functools import cache
from typing import get_args

import msgspec
from hypothesis import strategies as st

from cube.model import commands as c
from cube.model.autoscaling import Autoscale, ScaleDecision, ScaleReason
from cube.model.cluster import ClusterState, NodeFacts
from cube.model.commands.storage import (
    AdoptVolume,
    RecordSaving,
    ReportVolumes,
    SeenVolume,
    WrittenVolume,
)
from cube.model.cron_runs import RunStatus, run_id
from cube.model.deployment import DeploymentAction
from cube.model.ids import ClusterId, CommandId, JobId, NodeId, TaskId
from cube.model.images.repository import Blob, PushedImage
from cube.model.job import (
    CronSpec,
    DriverName,
    GroupSpec,
    JobSpec,
    JobType,
    MountSpec,
    MountType,
    Overlap,
    PlacementPolicy,
    PortSpec,
    SecretRef,
)
from cube.model.levels import LEVEL
from cube.model.lifecycle import Health, NodeStatus, TaskState
from cube.model.network.addressing import Mesh, MeshKind, NetworkSettings
from cube.model.network.certificates import CertificateSettings, CertificateStage, SiteCertificate
from cube.model.network.floating import LeaseAddress
from cube.model.resources import Resources
from cube.model.restarts import AnnounceRestart, AnnounceShutdown, ShutdownStep
from cube.model.security.apps import AppAction, ChangeApp
from cube.model.security.join_tokens import join_token_id
from cube.model.security.rotation import ResealedValue, RotationPhase
from cube.model.security.trust import GossipKey, RevokeTokens, TokenRecord, TokenRole
from cube.model.servers import PasswordStatus, RecordServer
from cube.model.storage import operations as v
from cube.model.storage import standbys as sb
from cube.model.storage import streams
from cube.model.storage import verifications as vf
from cube.model.storage.requests import StartProjectOperation, StartVolumeOperation
from cube.model.storage.stored_values import StoredKind
from cube.model.storage.volumes import RelocateVolume
from cube.model.task import CommitReading, Saving
from cube.scheduler.cron import jobs_that_ran_early
from cube.statemachine.apply import apply
from tests.property.outside_services import dns_bodies, notify_bodies
from tests.property.volume_reports import ANONYMOUS, TARGETS, likely_contents
from tests.property.volume_steps import likely_operation, likely_standby
from tests.support.builders import facts, group, job

NAMES = st.sampled_from(["a", "b", "c"])  # "c" is a cron job
GROUPS = st.sampled_from(["g", "h", "nope"])
NODES = st.sampled_from([NodeId(f"id-n{i}") for i in range(4)])
VOLUMES = st.sampled_from(["u", "v", "data"])
OPERATIONS = st.sampled_from(["first1", "second", "third3", "no"])
TASK_POOL_SEEDS = 3
MESH = Mesh(MeshKind.KERNEL, "key", 7703, 1420)
NETWORK = NetworkSettings(enabled=True, range="10.212.0.0/14")


@cache  # cached because strategies are slow to construct
def node_facts() -> st.SearchStrategy[NodeFacts]:
    # Two nodes share a host, so they also share its ports. Nodes may move between hosts. A node's
    # capacity never shrinks here, because overcommitted() assumes that it does not.
    return st.builds(
        lambda i, mesh, away: facts(
            f"n{i}",
            advertise=f"host-{i // 2 + away}",
            capacity=Resources(300, 300 << 20, 0),
            port_first=20000,
            port_last=20003,
            mesh=mesh,
        ),
        st.integers(0, 2),
        st.sampled_from([MESH, MESH, Mesh(), Mesh(MeshKind.ENGINE)]),
        st.sampled_from([0, 0, 1]),
    )


@cache  # cached because strategies are slow to construct
def specs() -> st.SearchStrategy[JobSpec]:
    ports = st.sampled_from(
        [
            {},
            {},
            {},
            {"p": PortSpec()},
            {"p": PortSpec(host=20001)},
            {"p": PortSpec(), "q": PortSpec(host=80)},
            {"p": PortSpec(publish=80)},
            {"p": PortSpec(publish=20002), "q": PortSpec(publish=443)},
            {"p": PortSpec(address="127.0.0.1")},
        ]
    )
    groups = st.builds(
        lambda count, driver, port, cpu, command, volumes, secret, image: group(
            count=count,
            driver=driver,
            ports=port,
            # include tasks that reserve no resources
            resources=Resources(cpu, (64 << 20) if cpu else 0, 0),
            command=(command,),
            mounts=tuple(
                MountSpec(MountType.VOLUME, f"/{name}", name, shared=name + command == "vtwo")
                for name in volumes
            ),
            env={"P": SecretRef(secret)} if secret else {},
            image=image if driver is DriverName.DOCKER else "",
        ),
        st.integers(0, 3),
        st.sampled_from([DriverName.DOCKER, DriverName.DOCKER, DriverName.PROCESS]),
        ports,
        st.sampled_from([0, 100, 200]),
        st.sampled_from(["one", "two"]),
        st.sampled_from(["", "", "u", "v", "uv"]),
        st.sampled_from(["", "", "", "s"]),
        st.sampled_from(["app:1", "app", "shop/web:1", "docker.io/app:1"]),
    )

    def build(name: str, g: GroupSpec, h: GroupSpec, overlap: Overlap, minute: int) -> JobSpec:
        if name != "c":
            if h.count and h.resources.cpu_milli and not h.forbids_overlap:
                h = msgspec.structs.replace(h, autoscale=Autoscale(h.count, 4))
            return job(name, {"g": g, "h": h}, max_loss_ms=60_000 if minute else 0)
        cron = CronSpec(f"{minute} * * * *", overlap=overlap)
        return job(name, {"g": g, "h": h}, type=JobType.CRON, cron=cron)

    return st.builds(
        build, NAMES, groups, groups, st.sampled_from(Overlap), st.sampled_from([0, 30])
    )


@cache  # cached because strategies are slow to construct
def run_job_ids() -> st.SearchStrategy[JobId]:
    return st.builds(run_id, st.sampled_from([JobId("job-c"), JobId("job-a")]), st.integers(0, 3))


@cache  # cached because strategies are slow to construct
def run_steps() -> st.SearchStrategy[c.RunStep]:
    times = st.sampled_from([0, 1000, 1100, 1200, 5000])
    return st.builds(
        c.RunStep,
        st.sampled_from([JobId("job-c"), JobId("job-a"), JobId("job-c.000001")]),
        st.integers(1, 2),
        times,
        times,
        st.booleans(),
        st.integers(0, 2),
        times,
    )


@cache  # cached because strategies are slow to construct
def run_ends() -> st.SearchStrategy[c.RunEnd]:
    return st.builds(
        c.RunEnd,
        run_job_ids() | st.just(JobId("job-c")),
        st.sampled_from(RunStatus),
        st.integers(0, 2),
        st.integers(0, 2),
        st.text(max_size=3),
    )


@cache  # cached because strategies are slow to construct
def task_ids() -> st.SearchStrategy[TaskId]:
    """Return a strategy for task ids that the generated plans may have created."""
    from cube.model.ids import TaskIds

    return st.builds(
        lambda seed, ordinal: TaskIds(f"s{seed}").at(ordinal),
        st.integers(0, TASK_POOL_SEEDS),
        st.integers(0, 4),
    )


@cache  # cached because strategies are slow to construct
def placements() -> st.SearchStrategy[c.GroupPlacement]:
    @st.composite
    def build(draw: st.DrawFn) -> c.GroupPlacement:
        count = draw(st.integers(0, 3))
        port_count = draw(st.integers(0, 2))
        host = st.sampled_from([80, 20000, 20001, 20002])
        return c.GroupPlacement(
            draw(
                st.sampled_from([JobId("job-a"), JobId("job-b"), JobId("job-c"), JobId("job-a2")])
            ),
            draw(st.integers(1, 3)),
            draw(GROUPS),
            tuple(draw(st.integers(0, 3)) for _ in range(count)),
            tuple(draw(st.integers(0, 3)) for _ in range(count)),
            tuple(tuple(draw(host) for _ in range(port_count)) for _ in range(count)),
            tuple(draw(task_ids()) for _ in range(count)) if draw(st.booleans()) else (),
        )

    return build()


@cache  # cached because strategies are slow to construct
def trust_bodies() -> st.SearchStrategy[c.Body]:
    """Return a strategy for token and key commands, about half of which are valid."""
    ids = st.sampled_from(["aaaaaaaa", "bbbbbbbb", "cccccccc", "dddddddd", "eeeeeeee", "no", ""])
    hashes = st.sampled_from([b"a" * 32, b"b" * 32, b"b" * 32, b"short", b""])
    keys = st.builds(GossipKey, ids, st.sampled_from([b"sealed", b"sealed", b""]))
    tokens = st.builds(
        lambda id_, hash_, role: TokenRecord(id=id_, hash=hash_, role=role),
        ids,
        hashes,
        st.sampled_from(TokenRole),
    )
    return st.one_of(
        st.builds(
            c.InitTrust,
            st.sampled_from(["pem", "pem", ""]),
            st.sampled_from([b"key", b""]),
            hashes,
            keys,
            st.none() | tokens,
        ),
        st.builds(
            c.CreateJoinToken,
            hashes,
            st.none() | st.integers(-1, 100),
            st.none() | st.integers(-1, 2),
            ends_others=st.booleans(),
        ),
        st.builds(c.UseJoinToken, hashes, st.sampled_from(list(map(NodeId, "abc")))),
        st.builds(c.RemoveJoinToken, hashes.map(join_token_id)),
        st.builds(
            c.CreateToken,
            ids,
            hashes,
            st.sampled_from(TokenRole),
            st.none() | st.integers(-1, 100),
            st.sampled_from(["", "ci", "two\nlines"]),
            st.sampled_from([b"", b"k" * 32, b"short"]),
        ),
        st.builds(
            ChangeApp,
            st.sampled_from(["shop", "bank", "cube"]),
            st.sampled_from(AppAction),
            st.tuples(
                st.sampled_from(
                    ["job=web", "secret=s", "allow=process", "previews=a-*.b", "job=", "x"]
                )
            ),
        ),
        st.builds(c.RemoveToken, ids),
        notify_bodies(),
        dns_bodies(),
        st.builds(RevokeTokens, st.tuples(ids)),
        st.builds(c.NoteTokenUse, st.tuples(ids, ids)),
        st.builds(c.InstallGossipKey, keys),
        st.builds(c.InstallGossipKey, keys),
        st.builds(c.UseGossipKey, ids),
        st.builds(c.RemoveGossipKey, ids),
        *rotation_bodies(),
    )


def rotation_bodies() -> tuple[st.SearchStrategy[c.Body], ...]:
    """Return strategies for the commands that rotate the CA and the cluster key.

    The commands cover two rotations, one to key 0a… and one to key 0b…. The second rotation may
    start after the first has finished, or may replace the first while it is in progress.
    """
    ids = st.sampled_from(["0a0a0a0a", "0a0a0a0a", "0b0b0b0b"])

    def sealed(id_: str, more: bytes = bytes(40)) -> bytes:
        return b"\2" + bytes.fromhex(id_) + more

    begin = st.builds(
        lambda id_, replaces: c.BeginCaRotation(f"ca {id_}", sealed(id_), id_, "why", replaces),
        ids,
        st.sampled_from(["", "", "0a0a0a0a"]),
    )
    reseal = st.builds(
        lambda id_, was: c.ResealSecrets(
            id_, (ResealedValue("s", 1, was.rjust(32, b"."), sealed(id_), b"r" * 32),)
        ),
        ids,
        st.sampled_from([b"one", b"two"]),
    )
    key = st.builds(lambda id_: c.InstallGossipKey(GossipKey(id_, sealed(id_))), ids)
    end = st.builds(c.EndRotationPhase, ids, st.sampled_from(RotationPhase))
    fixed = {"keep": st.just(()), "caller": st.just(""), "successor": st.none()}
    removal = st.builds(c.RemoveNode, NODES, st.just(True))
    return begin, reseal, key, end, st.builds(c.LockOut, removal=removal, rotation=begin, **fixed)


TRUST = c.InitTrust(
    "pem",
    b"key",
    b"a" * 32,
    GossipKey("aaaaaaaa", b"sealed"),
    TokenRecord(id="bbbbbbbb", hash=b"b" * 32, role=TokenRole.OPERATOR),
)


def secret_s(value: bytes) -> c.StoreVersion:
    return c.StoreVersion(
        StoredKind.SECRET, "s", b"sealed" + value, len(value), value.rjust(32, b".")
    )


@cache  # cached because strategies are slow to construct
def stored_bodies() -> st.SearchStrategy[c.Body]:
    names = st.sampled_from(["s", "s", "t", "no/name"])
    values = st.sampled_from([b"one", b"two", b"three", b""])
    return st.one_of(
        st.builds(
            lambda name, value, expected: c.StoreVersion(
                StoredKind.SECRET, name, b"sealed" + value, len(value), value.rjust(32), expected
            ),
            names,
            values,
            st.none() | st.none() | st.integers(0, 2),
        ),
        st.builds(
            lambda name, value: c.StoreVersion(StoredKind.CONFIG, name, value, len(value)),
            names,
            values,
        ),
        st.builds(c.RemoveStored, st.sampled_from(StoredKind), names),
    )


@cache
def certificate_bodies() -> st.SearchStrategy[c.Body]:
    names, term = st.sampled_from(["a.example", "b.example", ""]), st.integers(1, 2)
    times = st.sampled_from([0, 1, 1 << 50])
    certificates = st.builds(
        SiteCertificate, name=names, stage=st.sampled_from(CertificateStage), until_ms=times
    )
    secrets = st.builds(
        lambda name, value: c.OwnSecret(name, b"sealed" + value, len(value), value.rjust(32)),
        st.sampled_from(["cert/a.example", "cert/b.example", "acme/account", "acme/order", "s"]),
        st.sampled_from([b"one", b"two", b""]),
    )
    challenges = st.tuples(st.sampled_from(["t", "u", ""]), st.just("answer"))
    settings = st.sampled_from([CertificateSettings(), CertificateSettings(acme="off")])
    return st.one_of(
        st.builds(
            c.AdvanceCertificate,
            term,
            certificates,
            st.lists(secrets, max_size=2).map(tuple),
            st.lists(challenges, max_size=2).map(tuple),
        ),
        st.builds(c.NoteExpiry, term, names, st.integers(0, 2), st.integers(0, 1 << 42)),
        st.builds(c.NoteTxtRecords, term, names, st.sampled_from([(), ("a",), ("",)])),
        st.builds(c.ForgetCertificates, term, st.lists(names, max_size=2).map(tuple)),
        st.builds(c.ChangeSettings, certificates=settings),
    )


IMAGE_DIGESTS = [f"sha256:{digit * 64}" for digit in "1234"]
APP = c.PushImage(
    "app",
    "1",
    PushedImage(digest=IMAGE_DIGESTS[0], media_type="m", blobs=(Blob(IMAGE_DIGESTS[0], 1),)),
    2,
)


@cache
def image_bodies() -> st.SearchStrategy[c.Body]:
    """Return a strategy for commands that push and remove images.

    Image 4 is a multi-platform index of images 2 and 3. Image 3 is also a signature of image 1.
    """
    digests = IMAGE_DIGESTS
    parts = {digests[3]: (digests[1], digests[2])}
    names = st.sampled_from(["app", "app", "shop/web", "No"])
    tags = st.sampled_from(["1", "1", "latest", "", "no/tag"])
    images = st.builds(
        lambda digest, size: PushedImage(
            digest=digest,
            media_type="m",
            subject=digests[0] if digest == digests[2] else "",
            blobs=tuple(Blob(part, size) for part in (digest, *parts.get(digest, ()))),
        ),
        st.sampled_from(digests),
        st.sampled_from([1, 1, 1, -1]),
    )
    return st.one_of(
        st.builds(c.PushImage, names, tags, images, st.sampled_from([1, 1, 2, 0])),
        st.builds(c.RemoveImage, names, tags | st.sampled_from(digests)),
    )


@cache
def volume_bodies() -> st.SearchStrategy[c.Body]:
    fields: dict[str, st.SearchStrategy[object]] = {
        "id": OPERATIONS,
        "names": st.lists(VOLUMES, max_size=2).map(tuple),
        "source": NODES,
        "target": NODES,
        "snapshot": st.sampled_from(["", "snapshot"]),
        "as_name": st.sampled_from(["", "", "data"]),
        "set_aside": VOLUMES,
    }

    def requests(kind: type[StartVolumeOperation]) -> st.SearchStrategy[StartVolumeOperation]:
        own = {name: fields[name] for name in kind.__struct_fields__ if name in fields}
        return st.builds(kind, **own)

    return st.one_of(
        st.sampled_from(get_args(StartVolumeOperation)).flatmap(requests),
        st.builds(
            v.AdvanceVolumeOperation,
            OPERATIONS,
            st.sampled_from(v.OperationStep),
            st.sampled_from([None, v.VolumeFailure(v.FailureCode.CANCELLED)]),
            st.sampled_from([None, v.BackupRecord(snapshot="snapshot", at_ms=1000)]),
        ),
        st.builds(StartProjectOperation, st.just("web"), st.just(())),
        st.builds(v.ForgetVolumeCopy, NODES, VOLUMES | ANONYMOUS),
        st.builds(c.ReportImage, NODES, st.just(JobId("job-a")), GROUPS, st.integers(1, 3)),
        st.builds(
            ReportVolumes,
            NODES,
            st.tuples(st.builds(WrittenVolume, task_ids(), TARGETS, ANONYMOUS)),
            st.tuples(st.builds(SeenVolume, VOLUMES, VOLUMES, st.sampled_from(v.Contents))),
        ),
        st.builds(
            AdoptVolume,
            node_id=NODES,
            engine_name=VOLUMES | ANONYMOUS,
            job=NAMES,
            group=GROUPS,
            slot=st.integers(-1, 1),
            target=st.just("") | TARGETS,
        ),
        st.builds(
            sb.AssignStandby, id=OPERATIONS, source=NODES, target=NODES, names=st.tuples(VOLUMES)
        ),
        st.builds(sb.EndStandby, OPERATIONS),
        st.builds(sb.RecordStandbyRound, id=OPERATIONS, round=st.integers(0, 2)),
        st.builds(sb.RecordStandbyProgress, OPERATIONS, st.integers(0, 2), st.none()),
        st.builds(
            vf.StartVerification,
            st.just("web"),
            st.just("0123abcd"),
            NODES,
            st.sampled_from([None, vf.CopyChoice(keep_ms=1)]),
        ),
        st.builds(vf.OpenTestCopy, st.just("web"), st.just("0123abcd"), st.just(vf.VerifyResult())),
        st.builds(vf.StartTestCopy, st.just("web"), st.just("0123abcd"), st.integers(0, 2)),
        st.builds(
            vf.EndVerification, st.just("web"), st.just("0123abcd"), st.just(vf.VerifyResult())
        ),
        st.builds(RecordServer, st.just(TaskId("none")), st.sampled_from(PasswordStatus)),
        st.builds(RecordSaving, st.just(TaskId("none")), st.sampled_from(Saving)),
        st.builds(sb.FenceFailover, term=st.just(1), id=OPERATIONS, silent_ms=st.integers(-1, 1)),
        st.builds(sb.AcknowledgeFailover, OPERATIONS),
        st.builds(sb.RecordSalvage, NODES, VOLUMES, st.integers(-1, 2), st.booleans()),
        st.builds(streams.RecordStream, id=OPERATIONS, step=st.sampled_from(streams.StreamStep)),
        st.builds(streams.RecordArchive, node_id=NODES, name=VOLUMES, is_idle=st.booleans()),
        st.builds(
            streams.RecordCommits,
            node_id=NODES,
            task_id=st.just(TaskId("none")),
            reading=st.builds(CommitReading, VOLUMES),
        ),
        st.builds(
            streams.ReleaseCommits,
            node_id=NODES,
            name=VOLUMES,
            copy_id=st.just(""),
            is_final=st.booleans(),
        ),
        st.builds(
            streams.StartStandbyTask, id=OPERATIONS, task_id=task_ids(), previous=st.just("")
        ),
        st.builds(v.ClaimRepository, st.just(""), NODES),
        st.builds(v.RecordNewRepository, st.just("1d"), st.just(b"")),
        st.builds(v.RecordRepositoryCheck, repository=st.sampled_from(["", "other"])),
        st.builds(
            v.RecordUnchanged, node_id=NODES, snapshots=st.just({"data": "abc"}), at_ms=st.just(5)
        ),
    )


def notes() -> st.SearchStrategy[c.Body]:
    return st.builds(
        c.NoteExec,
        task_id=task_ids(),
        task=st.just("t"),
        job=st.just("j"),
        node_id=st.just(NodeId("n")),
        attempt=st.integers(0, 2),
        program=st.sampled_from(["sh", "", "a\nb"]),
        more=st.integers(-1, 3),
    )


@cache  # cached because strategies are slow to construct
def one_offs() -> st.SearchStrategy[c.Body]:
    return st.builds(
        c.StartOneOff,
        job=NAMES,
        group=GROUPS,
        slot=st.integers(0, 1),
        node_id=NODES,
        task_id=st.sampled_from([TaskId(digit * 16) for digit in "123"]),
        is_attached=st.booleans(),
    )


def scheduler_plans(term: st.SearchStrategy[int]) -> st.SearchStrategy[c.Body]:
    return st.builds(
        lambda t, seed, placing, stops, updates, reaps, ends, steps: c.ApplyPlan(
            t,
            f"s{seed}",
            tuple(NodeId(f"id-n{i}") for i in range(4)),
            tuple(placing),
            tuple(c.PlannedStop(id_, "why" if id_ < "8" else "preempted by a.g") for id_ in stops),
            tuple(updates),
            tuple(reaps),
            tuple(ends),
            tuple(steps),
        ),
        term,
        st.integers(0, TASK_POOL_SEEDS),
        st.lists(placements(), max_size=2),
        st.lists(task_ids(), max_size=2),
        st.lists(st.tuples(task_ids(), st.integers(1, 3)), max_size=2),
        st.lists(task_ids(), max_size=2),
        st.lists(run_ends(), max_size=2),
        st.lists(run_steps(), max_size=2),
    )


@cache  # cached because strategies are slow to construct
def bodies() -> st.SearchStrategy[c.Body]:
    term = st.integers(1, 2)
    reports = st.builds(
        c.TaskReport,
        task_ids(),
        st.integers(0, 3),
        st.sampled_from(TaskState),
        st.sampled_from(Health),
        st.just("handle"),
        st.sampled_from([None, 0, 137]),
        st.booleans(),
        st.just("reason"),
        st.text(max_size=5),
        st.booleans(),
    )
    plans = scheduler_plans(term)
    expected = st.none() | st.integers(0, 2)
    return st.one_of(
        plans,
        plans,
        st.builds(c.ReportTasks, NODES, st.lists(reports, max_size=4).map(tuple)),
        st.builds(c.ReportTasks, NODES, st.lists(reports, max_size=4).map(tuple)),
        st.builds(
            lambda spec, e, again: c.SubmitJob(spec, JobId(f"job-{spec.name}{again}"), e),
            specs(),
            expected,
            st.sampled_from(["", "2"]),
        ),
        st.builds(
            c.ScaleJob, NAMES, st.dictionaries(GROUPS, st.integers(-1, 4), max_size=2), expected
        ),
        st.builds(
            c.AutoscaleGroup,
            term,
            st.sampled_from([JobId("job-a"), JobId("job-b")]),
            st.integers(1, 2),
            GROUPS,
            st.builds(
                ScaleDecision,
                reason=st.sampled_from(ScaleReason),
                before=st.integers(1, 3),
                count=st.integers(0, 5),
            ),
        ),
        st.builds(c.RestartJob, NAMES, expected, st.just("") | GROUPS),
        st.builds(c.SteerDeployment, NAMES, st.integers(1, 3), st.sampled_from(DeploymentAction)),
        *(st.builds(kind, NAMES) for kind in (c.StopJob, c.StartJob, c.DeleteJob, c.TriggerJob)),
        st.builds(c.PurgeJob, NAMES, st.integers(0, 2)),
        st.builds(c.StopTask, task_ids()),
        st.builds(c.RestartTask, task_ids()),
        notes() | one_offs(),
        st.builds(c.RegisterNode, node_facts()),
        st.builds(c.SetNodeStatus, term, NODES, st.sampled_from(NodeStatus), st.just("")),
        st.builds(AnnounceRestart, NODES, st.sampled_from([0, 1_000, 60_000])),
        st.builds(AnnounceShutdown, NODES, st.sampled_from(ShutdownStep), st.tuples(task_ids())),
        st.builds(LeaseAddress, st.just(""), NODES, st.sampled_from([0, 4_500]), st.integers(0, 2)),
        st.builds(c.SetEligibility, NODES, st.booleans()),
        st.builds(c.SetDrain, NODES, st.none() | st.integers(-1, 10)),
        st.builds(
            c.SetLabels,
            NODES,
            st.dictionaries(st.text(max_size=2), st.text(max_size=2), max_size=2),
        ),
        st.builds(c.RemoveNode, NODES, st.booleans()),
        st.builds(RelocateVolume, VOLUMES, NODES, NODES | st.just("")),
        volume_bodies(),
        trust_bodies(),
        stored_bodies(),
        stored_bodies(),
        certificate_bodies(),
        image_bodies(),
        image_bodies(),
        st.builds(c.RollBackJob, NAMES, st.none() | st.integers(1, 4)),
        st.just(c.InitCluster(ClusterId("other"), "again")),
        st.just(c.StartRebalance()),
        st.builds(c.RaiseLevel, st.integers(0, LEVEL)),
        st.builds(c.CorrectTime, st.integers(1, 2), st.integers(-10_000_000, 10_000_000)),
        st.builds(
            c.ChangeSettings,
            st.none() | st.sampled_from(PlacementPolicy),
            st.none() | st.booleans(),
            st.none() | st.booleans(),
            network=st.sampled_from([None, NETWORK, NetworkSettings(range=NETWORK.range)]),
        ),
        st.just(c.Noop()),
    )


def likely(draw: st.DrawFn, state: ClusterState) -> c.Body | None:
    """Draw a command that is likely to be accepted in this state."""
    jobs = sorted(state.jobs.values(), key=lambda job: job.id)
    tasks = sorted(state.tasks.values(), key=lambda task: task.id)
    kinds = ["place", "place", "report", "report", "down", "stop", "reap", "run", "run", "secret"]
    kinds += ["image", "volume", "volume", "standby", "standby", "contents", "contents"]
    kind = draw(st.sampled_from(kinds))
    if kind == "contents" and tasks:
        return likely_contents(draw, state, draw(st.sampled_from(tasks)))
    if kind in ("volume", "standby"):
        return (likely_operation if kind == "volume" else likely_standby)(draw, state)
    if kind == "image":
        reference = draw(st.sampled_from(["1", *IMAGE_DIGESTS]))
        return c.RemoveImage("app", reference) if draw(st.booleans()) else draw(image_bodies())
    if kind == "secret":
        value = draw(st.sampled_from([b"one", b"two", b"three"]))
        removal = c.RemoveStored(StoredKind.SECRET, "s")
        return removal if draw(st.booleans()) else secret_s(value)
    if kind == "run":
        return likely_run(draw, state)
    if kind == "place" and jobs:
        job = draw(st.sampled_from(jobs))
        name = draw(st.sampled_from(sorted(job.spec.groups)))
        ports = [job.spec.groups[name].ports[p] for p in sorted(job.spec.groups[name].ports)]
        count = draw(st.integers(1, 3))
        hosts = tuple(
            tuple(port.host or draw(st.integers(20000, 20003)) for port in ports)
            for _ in range(count)
        )
        slots = tuple(draw(st.integers(0, 3)) for _ in range(count))
        at = tuple(draw(st.integers(0, 2)) for _ in range(count))
        seed = f"s{draw(st.integers(0, TASK_POOL_SEEDS))}"
        nodes = tuple(NodeId(f"id-n{i}") for i in range(3))
        placement = c.GroupPlacement(job.id, job.version, name, slots, at, hosts)
        return c.ApplyPlan(1, seed, nodes=nodes, placements=(placement,))
    if kind == "report" and tasks:
        task = draw(st.sampled_from(tasks))
        attempt = draw(st.sampled_from([task.attempt, task.attempt, task.attempt + 1]))
        to = draw(st.sampled_from(TaskState))
        released = draw(st.booleans())
        report = c.TaskReport(task.id, attempt, to, released=released)
        leases = {task.id: not task.has_project_lease}
        return c.ReportTasks(task.node_id, (report,), leases, state.index)
    if kind == "down":
        status = draw(st.sampled_from([NodeStatus.DOWN, NodeStatus.READY]))
        return c.SetNodeStatus(1, draw(NODES), status)
    if kind == "reap" and tasks:
        return c.ApplyPlan(1, "reap", reaps=tuple(task.id for task in tasks))
    if kind == "stop" and tasks:
        planned = c.PlannedStop(draw(st.sampled_from(tasks)).id, "scale_down")
        return c.ApplyPlan(1, "stop", stops=(planned,))
    return None


def likely_run(draw: st.DrawFn, state: ClusterState) -> c.Body | None:
    """Draw a command that starts a scheduled or manual run of the cron job, or ends the job's runs."""
    found = state.job_named("c")
    if found is None or found.cron is None:
        return None
    kind = draw(st.sampled_from(["step", "trigger", "end"]))
    if kind == "trigger":
        return c.TriggerJob("c")
    if kind == "step":
        at_ms = max(state.now_ms, found.cron.after_ms + 1)
        starts = draw(st.booleans()) or draw(st.booleans())
        missed = draw(st.sampled_from([0, 0, 2]))
        step = c.RunStep(
            found.id, found.version, found.cron.after_ms, at_ms, starts, missed, at_ms - 1
        )
        return c.ApplyPlan(1, "step", run_steps=(step,))
    ends = [c.RunEnd(run.job_id, RunStatus.COMPLETED, 1, 0) for run in found.cron.active]
    return c.ApplyPlan(1, "end", run_ends=tuple(ends))


@st.composite
def histories(draw: st.DrawFn, size: int = 30) -> list[c.Entry]:
    """Draw log entries that set up nodes and jobs, followed by mostly plausible commands.

    Command ids are occasionally repeated.
    """
    first: list[c.Body] = [c.InitCluster(ClusterId("cluster"), "test", level=LEVEL)]
    first += [secret_s(b"one"), APP]
    first += [
        c.RegisterNode(
            facts(
                f"n{i}",
                advertise=f"host-{i // 2}",
                capacity=Resources(300, 300 << 20, 0),
                port_first=20000,
                port_last=20003,
                mesh=MESH if i else Mesh(),
            )
        )
        for i in range(3)
    ]
    if draw(st.integers(0, 3)):
        first.insert(draw(st.integers(1, len(first))), c.ChangeSettings(network=NETWORK))
    if draw(st.booleans()):
        first.insert(1, TRUST)
    cron = job(
        "c", {"g": group(driver=DriverName.DOCKER)}, type=JobType.CRON, cron=CronSpec("* * * * *")
    )
    first += [
        c.SubmitJob(draw(specs()), JobId("job-a"), None), c.SubmitJob(cron, JobId("job-c"), None)
    ]  # fmt: skip
    state = ClusterState()
    entries: list[c.Entry] = []
    for index in range(1, len(first) + draw(st.integers(5, size)) + 1):
        body = first[index - 1] if index <= len(first) else None
        if body is None and draw(st.integers(0, 3)):
            body = likely(draw, state)
        if body is None:
            body = draw(bodies())
        repeated = index > len(first) and draw(st.integers(0, 9)) == 0
        id_ = CommandId(f"c{draw(st.integers(1, index)) if repeated else index}")
        at_ms = 1000 + draw(st.integers(-500, 5_000)) + 10 * index
        term = draw(st.sampled_from([1, 1, 1, 1, 2]))
        if isinstance(body, c.CorrectTime):  # As the leader does, list the jobs that ran early.
            decided = jobs_that_ran_early(state.jobs.values(), at_ms)
            skipped_to_ms = draw(st.sampled_from([0, at_ms]))
            setback_ms = draw(st.sampled_from([0, 3_000]))
            body = c.CorrectTime(body.term, body.ahead_ms, decided, skipped_to_ms, setback_ms)
        entries.append(c.Entry(index, term, at_ms, c.Command(id_, body)))
        state = apply(state, entries[-1]).state
    return entries
