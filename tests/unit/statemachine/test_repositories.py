"""Tests for pushing, retaining and removing images stored in the cluster."""

import msgspec
import pytest

from cube.model import commands as c
from cube.model.ids import JobId
from cube.model.images.repository import BLOBS_MAX, Blob, PushedImage, Repository, short
from cube.model.job import DriverName, MountSpec, MountType
from cube.model.outcome import Done, Rejected, RejectReason
from cube.statemachine import snapshot
from cube.statemachine.handlers import repositories
from tests.support.builders import Machine, group, job
from tests.support.invariants import violations


def digest(number: int) -> str:
    return f"sha256:{number:08x}{0:056x}"


def image(number: int, *parts: int, **changes: object) -> PushedImage:
    blobs = tuple(Blob(digest(one), 10) for one in (number, *parts))
    base = PushedImage(digest=digest(number), media_type="m", blobs=blobs)
    return msgspec.structs.replace(base, **changes)


def push(machine: Machine, number: int, tag: str, *parts: int, keep: int = 2) -> None:
    outcome = machine.do(c.PushImage("shop/web", tag, image(number, *parts), keep))
    assert outcome == Done()
    assert violations(machine.state) == []


def stored_images(machine: Machine) -> dict[int, str]:
    """Return the tags of each stored image, by image number."""
    known = machine.state.repositories.get("shop/web", Repository(name=""))
    return {
        int(one.digest[7:15], 16): " ".join(t for t, d in known.tags.items() if d == one.digest)
        for one in known.images
    }


def run(machine: Machine, reference: str, name: str = "shop", **changes: object) -> object:
    one = group(driver=DriverName.DOCKER, image=f"shop/web{reference}", **changes)
    return machine.submit(job(name, {"web": one}))


def remove(machine: Machine, reference: str, repository: str = "shop/web") -> str:
    """Remove the image and return the rejection message, or "" on success."""
    outcome = machine.do(c.RemoveImage(repository, reference))
    assert violations(machine.state) == []
    return f"{outcome.reason}: {outcome.message}" if isinstance(outcome, Rejected) else ""


INVALID_PUSHES = {
    "a name": c.PushImage("Shop/../web", "1", image(1), 2),
    "a tag": c.PushImage("shop/web", "a/b", image(1), 2),
    "a digest": c.PushImage("shop/web", "1", image(1, digest="sha256:1"), 2),
    "a manifest that is no blob": c.PushImage("shop/web", "1", image(1, blobs=()), 2),
    "a blob twice": c.PushImage("shop/web", "1", image(1, 1), 2),
    "a blob without a digest": c.PushImage(
        "shop/web", "1", image(1, blobs=(Blob(digest(1), 1), Blob("x", 1))), 2
    ),
    "a size below zero": c.PushImage("shop/web", "1", image(1, blobs=(Blob(digest(1), -1),)), 2),
    "too many blobs": c.PushImage("shop/web", "1", image(*range(BLOBS_MAX + 1)), 2),
    "a long media type": c.PushImage("shop/web", "1", image(1, media_type="m" * 256), 2),
    "many platforms": c.PushImage("shop/web", "1", image(1, platforms=("linux",) * 101), 2),
    "a long platform": c.PushImage("shop/web", "1", image(1, platforms=("x" * 101,)), 2),
    "none to keep": c.PushImage("shop/web", "1", image(1), 0),
}


@pytest.mark.parametrize("body", INVALID_PUSHES.values(), ids=INVALID_PUSHES.keys())
def test_invalid_image_push_is_rejected(body: c.PushImage) -> None:
    machine = Machine()
    outcome = machine.do(body)
    assert isinstance(outcome, Rejected)
    assert outcome.reason is RejectReason.INVALID
    assert not machine.state.repositories


def test_pushed_image_records_actor_and_time_and_survives_a_snapshot() -> None:
    machine = Machine()
    machine.do(c.PushImage("shop/web", "1", image(1), 2), actor="node:3fa9")
    [pushed] = machine.state.repositories["shop/web"].images
    assert (pushed.actor, pushed.pushed_at_ms) == ("node:3fa9", machine.now_ms)
    assert snapshot.load(snapshot.dump(machine.state)) == machine.state


def test_only_the_newest_images_are_kept_whether_tagged_or_not() -> None:
    """Pushing shop/web:COMMIT for every commit must not accumulate images forever."""
    machine = Machine()
    push(machine, 1, "a")
    push(machine, 2, "b")
    push(machine, 3, "b")
    assert stored_images(machine) == {2: "", 3: "b"}
    push(machine, 2, "c")  # Pushing image 2 again makes it the newest image.
    push(machine, 4, "d")
    assert stored_images(machine) == {2: "c", 4: "d"}
    events = [event.name for event in machine.steps[-1].events if hasattr(event, "name")]
    assert events == ["shop/web:b", "shop/web:d"]


def test_images_used_by_any_version_of_a_job_are_kept() -> None:
    machine = Machine()
    push(machine, 1, "a")
    run(machine, ":a")
    push(machine, 2, "b")
    run(machine, f"@{digest(2)}")
    for number in (3, 4, 5):
        push(machine, number, str(number))
    assert stored_images(machine) == {1: "a", 2: "b", 4: "4", 5: "5"}
    machine.do(c.DeleteJob("shop"))
    push(machine, 6, "6")
    assert stored_images(machine) == {5: "5", 6: "6"}


def test_cluster_image_is_pruned_even_if_a_job_uses_an_external_image_of_the_same_name() -> None:
    machine = Machine()
    push(machine, 1, "a")
    machine.submit(job("shop", {"web": group(image=f"docker.io/shop/web@{digest(1)}")}))
    push(machine, 2, "b", keep=1)
    assert stored_images(machine) == {2: "b"}


def test_multi_platform_image_counts_once_and_is_removed_as_a_whole() -> None:
    machine = Machine()
    for first, tag in ((10, "a"), (20, "b"), (30, "c")):
        push(machine, first + 1, "")
        push(machine, first + 2, "")
        push(machine, first, tag, first + 1, first + 2)
    assert stored_images(machine) == {21: "", 22: "", 20: "b", 31: "", 32: "", 30: "c"}
    rejection = remove(machine, digest(31))
    assert (
        rejection
        == f"refused: shop/web@{short(digest(31))} is part of shop/web:c; remove that image instead"
    )
    run(machine, f"@{digest(32)}")
    assert remove(machine, "c") == ""
    assert stored_images(machine) == {21: "", 22: "", 20: "b", 32: ""}


def test_old_multi_platform_images_are_pruned_to_fit_the_image_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(repositories, "IMAGES_MAX", 7)
    machine = Machine()
    for first in (10, 20, 30, 40):
        push(machine, first + 1, "", keep=9)
        push(machine, first + 2, "", keep=9)
        push(machine, first, str(first), first + 1, first + 2, keep=9)
    assert stored_images(machine) == {31: "", 32: "", 30: "30", 41: "", 42: "", 40: "40"}


def test_signatures_are_limited_per_image_and_removed_with_the_image(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(repositories, "REFERRERS_MAX", 3)
    machine = Machine()
    push(machine, 1, "a")
    for number in (11, 12, 13, 14):
        machine.do(c.PushImage("shop/web", "", image(number, subject=digest(1)), 2))
    push(machine, 2, "b")
    assert stored_images(machine) == {1: "a", 12: "", 13: "", 14: "", 2: "b"}
    machine.do(c.PushImage("shop/web", "sig", image(15, subject=digest(1)), 2))
    push(machine, 3, "c")
    assert stored_images(machine) == {2: "b", 3: "c"}
    machine.do(c.PushImage("shop/web", "", image(21, subject=digest(3)), 2))
    assert remove(machine, "c") == ""
    assert stored_images(machine) == {2: "b"}


def test_signatures_do_not_count_towards_the_number_of_images_kept() -> None:
    machine = Machine()

    def sign(number: int, subject: int) -> None:
        signature = image(number, subject=digest(subject))
        assert machine.do(c.PushImage("shop/web", "", signature, 2)) == Done()

    for number in (1, 2, 3):
        push(machine, number, str(number))
        sign(10 + number, number)
        sign(20 + number, number)
    assert stored_images(machine) == {2: "2", 12: "", 22: "", 3: "3", 13: "", 23: ""}
    assert remove(machine, "3") == ""
    assert stored_images(machine) == {2: "2", 12: "", 22: ""}


def test_removing_a_tag_keeps_the_image_unless_it_was_the_last_tag() -> None:
    machine = Machine()
    push(machine, 1, "a")
    push(machine, 1, "b")
    run(machine, ":a")
    assert remove(machine, "a") == ""
    assert stored_images(machine) == {1: "b"}
    assert remove(machine, "b").startswith("refused: shop/web:b is used by shop (v1); ")
    used = f"refused: shop/web@{short(digest(1))} is used by shop (v1); "
    assert remove(machine, digest(1)).startswith(used)
    machine.do(c.DeleteJob("shop"))
    assert remove(machine, digest(1)) == ""
    assert not machine.state.repositories


def test_removing_an_image_in_use_is_rejected_with_a_list_of_the_jobs_that_use_it() -> None:
    machine = Machine()
    push(machine, 1, "a")
    for name in "gfedcba":
        run(machine, ":a", name)
    run(machine, ":a", "a", count=2)
    users = "a (v1, v2), b (v1), c (v1), d (v1), e (v1) and 2 more"
    assert remove(machine, "a").startswith(f"refused: shop/web:a is used by {users}; ")


def test_removing_a_missing_image_or_tag_is_rejected_as_not_found() -> None:
    machine = Machine()
    push(machine, 1, "a")
    assert remove(machine, "b") == "not_found: this cluster has no image shop/web:b"
    assert (
        remove(machine, digest(2))
        == f"not_found: this cluster has no image shop/web@{short(digest(2))}"
    )
    assert remove(machine, "a", "shop/api") == "not_found: this cluster has no image shop/api"


def test_oldest_tags_of_an_image_are_dropped_at_the_tag_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """An unchanged image may get a new tag for every commit, and pushes must keep working."""
    monkeypatch.setattr(repositories, "TAGS_MAX", 3)
    machine = Machine()
    push(machine, 2, "z")
    for tag in ("y", "z", "x", "a"):
        push(machine, 1, tag)
        machine.state = snapshot.load(snapshot.dump(machine.state))
    assert stored_images(machine) == {2: "", 1: "a x z"}


def test_push_is_rejected_when_the_repository_or_image_or_blob_limit_is_reached(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(repositories, "REPOSITORIES_MAX", 1)
    monkeypatch.setattr(repositories, "IMAGES_MAX", 3)
    monkeypatch.setattr(repositories, "BLOBS_IN_ALL_MAX", 5)

    def rejection_message(repository: str, tag: str, one: PushedImage) -> str:
        outcome = machine.do(c.PushImage(repository, tag, one, 9))
        assert isinstance(outcome, Rejected)
        assert outcome.reason is RejectReason.LIMIT
        return outcome.message

    machine = Machine()
    for number in (1, 2, 3):
        push(machine, number, str(number), keep=9)
        run(machine, f":{number}", f"job{number}")
    assert (
        rejection_message("shop/api", "1", image(1))
        == "the cluster has reached the limit of 1 repositories"
    )
    assert (
        rejection_message("shop/web", "4", image(4)) == "shop/web has reached the limit of 3 images"
    )
    assert "would exceed the limit of 5 blobs" in rejection_message(
        "shop/web", "3", image(3, 4, 5, 6)
    )
    for number in (1, 2, 3):
        machine.do(c.DeleteJob(f"job{number}"))
    for _ in range(2):  # Pushes succeed again once older images can be pruned.
        push(machine, 5, "")
        push(machine, 6, "")
    assert len(stored_images(machine)) == 3


def test_bundles_stay_while_a_version_uses_them_and_for_an_hour_after_their_push() -> None:
    machine = Machine()

    def deploy(number: int) -> list[int]:
        mount = MountSpec(MountType.FILES, "/x", f"shop/cube-files@{digest(number)}", True)
        one = group(driver=DriverName.DOCKER, image="web", mounts=(mount,))
        machine.do(c.SubmitJob(job("shop", {"web": one}), JobId("job")))
        return [
            int(one.digest[7:15], 16)
            for one in machine.state.repositories["shop/cube-files"].images
        ]

    for number in range(1, 6):
        machine.do(c.PushImage("shop/cube-files", f"shop.{number}", image(number), 2))
    deploy(1)
    assert deploy(2) == [1, 2, 3, 4, 5]
    machine.now_ms += 3_600_001
    assert deploy(3) == [1, 2, 3]
    assert "is used by shop (v1)" in remove(machine, digest(1), "shop/cube-files")


def test_name_stays_the_clusters_own_after_its_last_image_is_removed() -> None:
    machine = Machine()
    push(machine, 1, "v1")
    assert machine.do(c.RemoveImage("shop/web", "v1")) == Done()
    assert not machine.state.repositories
    names = "shop/web:v2", "shop/web", "docker.io/shop/web:v1", f"shop/web@{digest(1)}", "shop/db"
    assert [name for name in names if machine.state.is_own_name(name)] == [
        "shop/web:v2",
        "shop/web",
    ]
