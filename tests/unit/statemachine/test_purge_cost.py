"""Tests that a purge, which runs on every node's Raft thread, does not stall the cluster."""

from unittest import mock

from cube.data.deploys import belongings
from cube.model import commands as c
from cube.model.cluster import JobVersion
from cube.model.images.repository import Blob, PushedImage, split_own
from tests.support.builders import World, job_spec

REPOSITORIES, IMAGES, JOBS = 10, 3, 10


def test_purge_reads_each_job_a_fixed_number_of_times() -> None:
    world, keys = World(), []
    for number in range(REPOSITORIES * IMAGES):
        name, digest = f"shop/x{number % REPOSITORIES}", f"sha256:{number:064x}"
        image = PushedImage(digest=digest, media_type="m", blobs=(Blob(digest, 1),))
        world.do(c.PushImage(name, f"v{number}", image, IMAGES), actor="node:3fa9")
        keys.append(f"image={name}@{digest}")
    groups: dict[str, dict[str, object]] = {
        f"g{number}": {"driver": "docker", "image": f"shop/x{number}:v{number}", "ports": {}}
        for number in range(REPOSITORIES)
    }
    world.submit(job_spec("shop", "service", **groups))
    for number in range(JOBS):
        world.submit(job_spec(f"blog{number}", web={"driver": "docker", "image": "a", "ports": {}}))
    own_images = JobVersion.own_images
    with (
        mock.patch.object(belongings, "split_own", wraps=split_own) as parsed,
        mock.patch.object(JobVersion, "own_images", autospec=True, side_effect=own_images) as read,
    ):
        world.do(c.PurgeJob("shop", 1, tuple(keys)))
    assert not world.state.repositories
    assert parsed.call_count <= 2 * (JOBS + REPOSITORIES)
    assert read.call_count <= 2 * JOBS
