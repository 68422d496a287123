"""Helpers for unit/statemachine/test_apps.py, which other tests use too."""

from typing import Any

from cube.model import commands as c
from cube.model import job as s
from cube.model.ids import JobId
from cube.model.images.repository import Blob, PushedImage, digest_of
from cube.model.storage.stored_values import StoredKind
from tests.support.builders import group, job

SHOP = "token:0000000a"


def submit(name: str, **changes: Any) -> c.SubmitJob:
    web = group(**({"driver": s.DriverName.DOCKER, "image": "nginx"} | changes))
    return c.SubmitJob(job(name, {"web": web}), JobId(f"id-{name}"))


def config(name: str, except_job: str = "") -> c.StoreVersion:
    return c.StoreVersion(StoredKind.CONFIG, name, b"x", 1, except_job=except_job)


def push(repository: str) -> c.PushImage:
    digest = digest_of(repository.encode())
    image = PushedImage(digest=digest, media_type="a/b", blobs=(Blob(digest, 1),))
    return c.PushImage(repository, "1", image, 5)
