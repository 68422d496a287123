"""Tests that a deployer cannot change the proxy job or add sites under another job's hostname."""

import pytest

from cube.jobfile.read import parse_toml
from cube.model import commands as c
from cube.model.deployment import DeploymentAction
from cube.model.errors import BadConfig
from cube.model.ids import JobId
from cube.model.images.repository import Blob, PushedImage
from cube.model.job import MountSpec, MountType
from cube.model.network.certificates import ACCOUNT
from cube.model.network.ingress import INGRESS_JOB, IngressSettings, ingress_job
from cube.model.outcome import Rejected
from cube.model.proxy_trust import ACTOR, RESERVED
from cube.model.storage.stored_values import StoredKind
from tests.fakes.mesh_cluster import container
from tests.support.builders import job
from tests.support.scheduler.proxy_ownership import DEPLOYER, store, with_deployer, with_sites


def push(repository: str) -> c.PushImage:
    digest = f"sha256:{'1' * 64}"
    image = PushedImage(digest=digest, media_type="m", blobs=(Blob(digest, 1),))
    return c.PushImage(repository, "2", image, 10)


def test_deployer_cannot_run_any_command_on_the_proxy_job() -> None:
    cluster = with_deployer()
    cluster.do(c.ChangeSettings(ingress=IngressSettings("team/caddy:2")))
    cluster.do(c.SubmitJob(ingress_job("team/caddy:2"), JobId("proxy")), actor=ACTOR)
    [task] = cluster.run(INGRESS_JOB, "proxy", "a")
    bodies: list[c.Body] = [
        c.SubmitJob(ingress_job("evil"), JobId("evil")),
        c.ScaleJob(INGRESS_JOB, {"proxy": 0}),
        c.RestartJob(INGRESS_JOB),
        c.RollBackJob(INGRESS_JOB),
        c.StopJob(INGRESS_JOB),
        c.StartJob(INGRESS_JOB),
        c.DeleteJob(INGRESS_JOB),
        c.PurgeJob(INGRESS_JOB, 1),
        c.StopTask(task.id),
        c.RestartTask(task.id),
        c.RemoveImage("team/caddy", "2"),
        push("team/caddy"),
        *(c.SteerDeployment(INGRESS_JOB, 1, action) for action in DeploymentAction),
    ]
    for body in bodies:
        outcome = cluster.do(body, actor=DEPLOYER)
        assert isinstance(outcome, Rejected), body
        assert outcome.message == RESERVED


@pytest.mark.parametrize("kind", StoredKind)
def test_deployer_cannot_change_secret_or_config_used_by_the_proxy(kind: StoredKind) -> None:
    cluster = with_deployer()
    cluster.do(store(kind, "used"))
    group = container(mounts=(MountSpec(MountType(kind.value), "/used", "used"),))
    cluster.do(c.SubmitJob(job(INGRESS_JOB, {"proxy": group}), JobId("proxy")))
    for body in (store(kind, "used"), c.RemoveStored(kind, "used")):
        outcome = cluster.do(body, actor=DEPLOYER)
        assert isinstance(outcome, Rejected)
        assert outcome.message == RESERVED
    assert not isinstance(cluster.do(store(kind, "other"), actor=DEPLOYER), Rejected)


def test_only_operators_can_change_certificates_or_the_acme_account() -> None:
    certificate = store(StoredKind.SECRET, "cert/a.org")
    cluster = with_deployer()
    assert not isinstance(cluster.do(certificate), Rejected)
    removals = [c.RemoveStored(StoredKind.SECRET, name) for name in (certificate.name, ACCOUNT)]
    bodies: list[c.Body] = [certificate, *removals]
    for body in bodies:
        outcome = cluster.do(body, actor=DEPLOYER)
        assert isinstance(outcome, Rejected)
        assert "only an operator" in outcome.message


def test_proxy_image_pushed_by_a_deployer_is_never_trusted_with_tls_private_keys() -> None:
    cluster = with_deployer()
    cluster.do(push("team/caddy"), actor=DEPLOYER)
    outcome = cluster.do(c.SubmitJob(ingress_job("team/caddy:2"), JobId("proxy")))
    assert isinstance(outcome, Rejected)
    assert "its image team/caddy:2 must come from an operator" in outcome.message


@pytest.mark.parametrize(
    "site", ["a.org.", "a.org./x", "a%2eorg", "a.org/%6cogin", "a.org:443", "*.org", "a.org/*"]
)
def test_job_file_with_a_noncanonical_ingress_address_is_rejected(site: str) -> None:
    text = 'name = "a"\ntype = "service"\n[groups.a]\nimage = "a"\n'
    text += 'ports.http.target = 80\ningress = "{}"\n'
    parse_toml(text.format("a.org").encode())
    with pytest.raises(BadConfig):
        parse_toml(text.format(site).encode())


@pytest.mark.parametrize("name", ["cert/a.org", ACCOUNT])
@pytest.mark.parametrize(
    "line",
    [
        'env.KEY = { secret = "NAME" }',
        'mounts = [{ type = "secret", source = "NAME", target = "/key" }]',
        'docker.registry_secret = "NAME"',
    ],
)
def test_job_cannot_use_a_certificate_or_the_acme_account_as_a_secret(line: str, name: str) -> None:
    text = f'name = "a"\ntype = "service"\n[groups.a]\nimage = "a"\n{line}\n'
    parse_toml(text.replace("NAME", "other").encode())
    with pytest.raises(BadConfig):
        parse_toml(text.replace("NAME", name).encode())


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("a.org", "a.org/login"),
        ("a.org/x", "a.org"),
        ("a.org/x", "A.ORG/X"),
        ("a.org/x", "a.org/y"),
        ("a.org/x", "a.org/y/../x"),
        ("a.org/x", "a.org//x"),
    ],
)
def test_only_an_operator_can_add_a_site_under_the_hostname_of_a_stopped_job(
    first: str, second: str
) -> None:
    cluster = with_deployer()
    cluster.do(with_sites("shop", first), actor=DEPLOYER)
    cluster.do(c.StopJob("shop"))
    assert isinstance(cluster.do(with_sites("blog", second), actor=DEPLOYER), Rejected)
    assert not isinstance(cluster.do(with_sites("blog", second)), Rejected)


def test_deployer_can_keep_but_not_add_ingress_paths_under_the_hostname_of_another_job() -> None:
    cluster = with_deployer()
    cluster.do(with_sites("shop", "a.org"), actor=DEPLOYER)
    cluster.do(with_sites("blog", "a.org/blog"))
    outcome = cluster.do(with_sites("blog", "a.org/blog", "b.org"), actor=DEPLOYER)
    assert not isinstance(outcome, Rejected)
    assert isinstance(cluster.do(with_sites("blog", "a.org/login"), actor=DEPLOYER), Rejected)
