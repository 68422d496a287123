"""Tests that a project runs the image that it built, whatever happens to the image's tag."""

from unittest.mock import patch

import pytest

from cube.data.deploys.image_choice import ignored_builds, pins, revived_builds
from cube.model import commands as c
from cube.model.deployment import DeploymentAction
from cube.model.ids import JobId
from cube.model.images.repository import Blob, PushedImage
from cube.model.job import DriverName
from cube.model.outcome import Done, JobAccepted, Rejected
from cube.model.spelling import JOB_FILE
from tests.fakes.scheduler_cluster import Cluster
from tests.support.builders import group, job

GOOD, BAD, OTHER = (f"sha256:{digit * 64}" for digit in "123")
IMAGE = "acme/shop"


class Shop(Cluster):
    """A cluster with a project that has `build` and `image: acme/shop`."""

    def push(self, digest: str, *, is_build: bool) -> None:
        image = PushedImage(digest=digest, media_type="m", blobs=(Blob(digest, 1),))
        assert self.do(c.PushImage(IMAGE, "latest", image, 10, is_build)) == Done()

    def command(self, digest: str = "", commit: str = "", **env: str) -> c.SubmitJob:
        spec = job("shop", {"web": group(driver=DriverName.DOCKER, image=IMAGE, env=env)})
        return c.SubmitJob(spec, JobId("shop"), builds={IMAGE: digest}, commit=commit)

    def deploy(self, digest: str = "", commit: str = "", **env: str) -> None:
        if digest:
            self.push(digest, is_build=True)
        assert isinstance(self.do(self.command(digest, commit, **env)), JobAccepted)
        self.roll()

    def image_and_commit(self) -> tuple[str, str]:
        [task] = self.live("shop", "web").values()
        return self.state.digest_for(task), self.state.jobs[task.job_id].versions[-1].commit

    def questions(self, digest: str = "") -> list[str]:
        shop = self.state.jobs[JobId("shop")]
        chosen = pins(self.state.repositories, self.command(digest), shop.versions[-1])
        return list(revived_builds(shop, chosen))


@pytest.fixture
def shop() -> Shop:
    cluster = Shop("a")
    cluster.deploy(GOOD, "aaaaaaa")
    return cluster


def roll_back_a_bad_build(shop: Shop) -> None:
    shop.deploy(BAD, "bbbbbbb")
    shop.do(c.RollBackJob("shop"))
    shop.roll()


@pytest.mark.parametrize(
    "commands",
    [
        [c.RestartJob("shop")],
        [c.RestartJob("shop", group="web")],
        [c.ScaleJob("shop", {"web": 0}), c.ScaleJob("shop", {"web": 1})],
        [c.StopJob("shop"), c.StartJob("shop")],
    ],
)
@pytest.mark.parametrize("is_pushed_again", [False, True])
def test_only_a_deploy_changes_the_image(
    shop: Shop, commands: list[c.Body], is_pushed_again: bool
) -> None:
    roll_back_a_bad_build(shop)
    if is_pushed_again:
        shop.push(BAD, is_build=False)
    for command in commands:
        assert not isinstance(shop.do(command), Rejected)
        shop.roll()
    assert shop.image_and_commit() == (GOOD, "aaaaaaa")


def test_deploy_without_a_build_keeps_the_image_and_its_commit(shop: Shop) -> None:
    shop.push(OTHER, is_build=True)  # staging's
    shop.deploy(commit="ccccccc", LOG="debug")
    assert shop.image_and_commit() == (GOOD, "aaaaaaa")
    [warning] = ignored_builds(shop.state, shop.command(), JOB_FILE)
    assert "--build" in warning


def test_deploy_without_a_build_takes_an_image_that_a_user_has_pushed(shop: Shop) -> None:
    shop.push(OTHER, is_build=True)
    shop.push(OTHER, is_build=False)
    shop.deploy(commit="ccccccc")
    assert shop.image_and_commit() == (OTHER, "")


def test_deploy_runs_its_own_build_although_the_tag_has_moved_since(shop: Shop) -> None:
    shop.push(BAD, is_build=True)
    shop.push(OTHER, is_build=False)
    shop.do(shop.command(BAD, "bbbbbbb"))
    shop.roll()
    assert shop.image_and_commit() == (BAD, "bbbbbbb")


def test_deploy_fails_if_its_build_has_been_removed(shop: Shop) -> None:
    assert isinstance(shop.do(shop.command(OTHER)), Rejected)


def test_rolled_back_build_is_asked_about_until_it_runs_again(shop: Shop) -> None:
    roll_back_a_bad_build(shop)
    for number in range(12):  # more than the versions that are kept
        shop.deploy(NUMBER=str(number))
    assert (shop.questions(), shop.questions(GOOD), shop.questions(OTHER)) == ([], [], [])
    assert shop.questions(BAD) == [
        "acme/shop (222222222222) is the build of v2, which was rolled back"
    ]
    shop.push(BAD, is_build=False)
    assert shop.questions() == shop.questions(BAD)
    shop.deploy(BAD)
    assert shop.questions(BAD) == []


def test_build_of_a_failed_deployment_counts_as_rolled_back(shop: Shop) -> None:
    shop.push(BAD, is_build=True)
    shop.do(shop.command(BAD))
    shop.do(c.SteerDeployment("shop", 2, DeploymentAction.FAIL))
    assert shop.questions(BAD) != []


def fail_a_build(shop: Shop) -> None:
    shop.push(BAD, is_build=True)
    shop.do(shop.command(BAD, "bbbbbbb"))
    with patch.object(shop, "is_broken", lambda task: shop.state.digest_for(task) == BAD):
        shop.roll()
    assert shop.image_and_commit() == (GOOD, "aaaaaaa")


def test_deploy_without_a_build_attempts_the_build_that_has_just_failed(shop: Shop) -> None:
    fail_a_build(shop)
    assert not list(ignored_builds(shop.state, shop.command(), JOB_FILE))
    shop.deploy()
    assert shop.image_and_commit() == (BAD, "bbbbbbb")


def test_edit_after_a_failed_build_keeps_the_running_image(shop: Shop) -> None:
    fail_a_build(shop)
    shop.deploy(LOG="debug")
    assert shop.image_and_commit() == (GOOD, "aaaaaaa")


def test_build_that_a_user_gave_up_is_not_attempted_again(shop: Shop) -> None:
    shop.push(BAD, is_build=True)
    shop.do(shop.command(BAD))
    shop.do(c.SteerDeployment("shop", 2, DeploymentAction.FAIL))
    shop.deploy()
    assert shop.image_and_commit() == (GOOD, "aaaaaaa")


def test_rollback_of_a_setting_or_of_a_rollback_rejects_no_good_build(shop: Shop) -> None:
    shop.deploy(LOG="debug")
    shop.do(c.RollBackJob("shop"))
    shop.roll()
    roll_back_a_bad_build(shop)
    shop.do(c.RollBackJob("shop"))
    assert shop.questions(GOOD) == []
