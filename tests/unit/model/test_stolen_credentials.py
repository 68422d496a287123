"""Tests that the list shown after a theft names every place with a password, and no value."""

from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from cube.model import commands as c
from cube.model.checkouts import Checkout
from cube.model.cluster import ClusterState, Job, JobVersion
from cube.model.ids import JobId
from cube.model.job import (
    CheckSpec,
    CheckType,
    DockerOptions,
    GroupSpec,
    Hook,
    JobSpec,
    JobType,
    MountSpec,
    MountType,
    VolumeOptions,
)
from cube.model.middlewares import Middleware
from cube.model.network.certificates import CertificateSettings
from cube.model.stolen_credentials import exposed
from cube.model.storage.stored_values import StoredKind
from tests.support.builders import World

pytestmark = pytest.mark.promise("P6")

VALUE = "hunter"  # nothing about it looks like a password
CLEAN = JobSpec("shop", JobType.SERVICE, {"db": GroupSpec()})


def old(checkout: Checkout | None = None, **fields: Any) -> JobVersion:
    return JobVersion(1, replace(CLEAN, groups={"db": GroupSpec(**fields)}), 0, checkout=checkout)


PLACES = [
    ("db.DB_PASSWORD", old(env={"DB_PASSWORD": VALUE})),
    ("db.URL", old(env={"URL": f"postgres://app:{VALUE}@db/app"})),
    ("db.ADMIN", old(env={"ADMIN": VALUE})),
    ("db.PIN", old(env={"PIN": "123"})),
    ("db.PW", old(docker=DockerOptions(pre_stop=(Hook(env={"PW": VALUE}),)))),
    ("FROM_DOT_ENV", old(Checkout(variables=("FROM_DOT_ENV",)))),
    ("db.command", old(command=("--requirepass", VALUE))),
    ("db.entrypoint", old(entrypoint=("login", VALUE))),
    ("db.checks", old(checks=(CheckSpec("up", CheckType.EXEC, command=(VALUE,)),))),
    ("db.checks", old(checks=(CheckSpec("up", CheckType.HTTP, path=f"/?key={VALUE}"),))),
    ("db.post_start", old(docker=DockerOptions(post_start=(Hook((VALUE,)),)))),
    ("db.labels", old(docker=DockerOptions(labels={"auth": VALUE}))),
    ("db.middlewares", old(middlewares=(Middleware(request_headers={"X-Key": VALUE}),))),
    ("db.mounts", old(mounts=(MountSpec(MountType.FILES, "/app"),))),
    ("db.mounts", old(mounts=(MountSpec(MountType.FILESYSTEM, "/nas", options=VALUE),))),
    ("meta", JobVersion(1, replace(CLEAN, meta={"note": VALUE}), 0)),
    (
        "volumes.data.before",
        JobVersion(1, replace(CLEAN, volumes={"data": VolumeOptions(before=(VALUE,))}), 0),
    ),
]


@pytest.mark.parametrize("is_deleted", [False, True])
@pytest.mark.parametrize(("place", "version"), PLACES, ids=[place for place, _ in PLACES])
def test_password_in_an_old_version_is_named(
    place: str, version: JobVersion, is_deleted: bool
) -> None:
    versions = (version, JobVersion(2, CLEAN, 0))
    job = Job(id=JobId("id"), name="shop", versions=versions, deleted=is_deleted)
    result = exposed(ClusterState(jobs=ClusterState().jobs.set(job.id, job)))
    [shown] = result.jobs
    assert place in (*shown.variables, *shown.other_variables, *shown.fields)
    assert VALUE.encode() not in msgspec.json.encode(result)


def test_configs_and_settings_are_named() -> None:
    world = World()
    world.do(c.StoreVersion(StoredKind.CONFIG, "app.ini", VALUE.encode(), len(VALUE), b""))
    world.do(c.ChangeSettings(certificates=CertificateSettings(acme=f"https://ca/{VALUE}")))
    result = exposed(world.state)
    assert (result.configs, result.settings) == (("app.ini",), ("ingress_acme",))
    assert VALUE.encode() not in msgspec.json.encode(result)
