"""Tests for the rules that decide which images may be removed.

An image must never be removed if it is in use, was used recently or was not pulled by Cube.
"""

import hypothesis.strategies as st
import msgspec
import pytest
from hypothesis import settings
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from cube.images.core.image_gc import (
    NAMES_MAX,
    RECORDS_MAX,
    ImageMemory,
    ImageRecord,
    ImageSettings,
    free_space_target_bytes,
)
from cube.model.diagnostics.node_gc import DiskSpace, ImageVerdict
from cube.model.images.references import ImagePulled, ImageSeen, canonical, repository
from tests.support.examples import examples

DAY_MS = 86_400_000
NOW_MS = 100 * DAY_MS
APP = "registry.test/app:1"
DIGEST = "sha256:" + 64 * "a"
NONE_WANTED: frozenset[str] = frozenset()


def pulled(id_: str = "i1", name: str = APP, *, was_here: bool = False) -> ImagePulled:
    return ImagePulled(id=id_, name=canonical(name), was_here=was_here)


def image(id_: str = "i1", *names: str, **changes: object) -> ImageSeen:
    seen = ImageSeen(id=id_, names=names or (APP, f"registry.test/app@{DIGEST}"), size_bytes=7)
    return msgspec.structs.replace(seen, **changes)


def memory(*pulls: ImagePulled, at_ms: int = NOW_MS - 2 * DAY_MS) -> ImageMemory:
    image_memory = ImageMemory((), DAY_MS)
    for one in pulls:
        image_memory.pulled(one, at_ms)
    return image_memory


def evaluate(
    image_memory: ImageMemory,
    *seen: ImageSeen,
    wanted: frozenset[str] = NONE_WANTED,
    now_ms: int = NOW_MS,
) -> list[ImageVerdict]:
    return image_memory.assess(seen, wanted, set(), now_ms, now_ms)


@pytest.mark.parametrize(
    ("text", "full"),
    [
        ("nginx", "docker.io/library/nginx:latest"),
        ("nginx:1.2", "docker.io/library/nginx:1.2"),
        ("index.docker.io/library/nginx", "docker.io/library/nginx:latest"),
        ("docker.io/me/app:x", "docker.io/me/app:x"),
        ("me/app", "docker.io/me/app:latest"),
        ("localhost/app", "localhost/app:latest"),
        ("127.0.0.1:5000/a/b", "127.0.0.1:5000/a/b:latest"),
        ("127.0.0.1:5000/a/b:2", "127.0.0.1:5000/a/b:2"),
        (f"nginx:1.2@{DIGEST}", f"docker.io/library/nginx@{DIGEST}"),
        (f"127.0.0.1:5000/a@{DIGEST}", f"127.0.0.1:5000/a@{DIGEST}"),
    ],
)
def test_equivalent_image_references_have_one_canonical_form(text: str, full: str) -> None:
    assert canonical(text) == full
    assert canonical(full) == full
    assert repository(full) == full.partition("@")[0].removesuffix(":" + full.rpartition(":")[2])


@pytest.mark.parametrize(
    ("seen", "wanted", "why"),
    [
        (image(), NONE_WANTED, ""),
        (image("i1"), {APP}, "used by a current or past task"),
        (image("i1"), {f"registry.test/app@{DIGEST}"}, "used by a current or past task"),
        (image("i1", f"127.0.0.1:7705/app@{DIGEST}"), {DIGEST}, "used by a current or past task"),
        (image(users=("web-1", "web-2")), NONE_WANTED, "used by container web-1"),
        (image("i1", APP, "mine:1"), NONE_WANTED, "tagged mine:1"),
        (image("i1", APP, f"other/app@{DIGEST}"), NONE_WANTED, "outside Cube"),
        (image(is_base=True), NONE_WANTED, "another image is based on it"),
        (image("i2"), NONE_WANTED, "not pulled by Cube on this node"),
        # the tag has moved to another image
        (image("i1", f"registry.test/app@{DIGEST}"), NONE_WANTED, ""),
    ],
)
def test_image_gc_gives_a_reason_for_each_image_that_it_keeps(
    seen: ImageSeen, wanted: set[str], why: str
) -> None:
    [verdict] = evaluate(memory(pulled()), seen, wanted=frozenset(wanted))
    assert (why in verdict.keep) if why else (verdict.keep == "")


def test_image_present_before_cube_pulled_it_is_never_removed() -> None:
    image_memory = memory(pulled(was_here=True))
    assert image_memory.records == ()
    [verdict] = evaluate(image_memory, image())
    assert verdict.keep == "not pulled by Cube on this node"


def test_image_pulled_via_the_registry_ports_of_several_agents_is_removable() -> None:
    first, second = (f"127.0.0.1:{port}/shop/web@{DIGEST}" for port in (7705, 7706))
    image_memory = memory(pulled(name=first))
    assert evaluate(image_memory, image("i1", first, second))[0].keep == ""
    assert evaluate(image_memory, image("i1", first, "127.0.0.1:7706/shop/web:1"))[0].keep != ""
    assert evaluate(image_memory, image("i1", first, f"shop/web@{DIGEST}"))[0].keep != ""


def test_image_that_cube_pulled_under_two_tags_is_removable() -> None:
    image_memory = memory(pulled(), pulled(name="registry.test/app:2", was_here=True))
    [verdict] = evaluate(image_memory, image("i1", APP, "registry.test/app:2"))
    assert verdict.keep == ""


def test_image_idle_time_is_measured_from_its_last_use() -> None:
    image_memory = memory(pulled())
    start_ms = NOW_MS
    evaluate(image_memory, image(users=("web-1",)), now_ms=start_ms)
    [verdict] = evaluate(image_memory, image(), now_ms=start_ms + DAY_MS - 1)
    assert verdict.keep == "last used 23h59m ago (kept for 1d)"
    evaluate(image_memory, image(), wanted=frozenset({APP}), now_ms=start_ms + DAY_MS)
    [verdict] = evaluate(image_memory, image(), now_ms=start_ms + 2 * DAY_MS - 1)
    assert "last used" in verdict.keep
    [verdict] = evaluate(image_memory, image(), now_ms=start_ms + 2 * DAY_MS)
    assert (verdict.keep, verdict.used_at_ms) == ("", start_ms + DAY_MS)


def test_image_gc_lists_removable_images_oldest_first_and_kept_images_last() -> None:
    image_memory = ImageMemory((), DAY_MS)
    for number, days in ((1, 3), (2, 5), (3, 4), (4, 0)):
        image_memory.pulled(pulled(f"i{number}", f"a:{number}"), NOW_MS - days * DAY_MS)
    seen = [image(f"i{number}", f"a:{number}") for number in (1, 2, 3, 4)]
    found = evaluate(image_memory, *seen, image("i5", "theirs:1"))
    assert [verdict.id for verdict in found] == ["i2", "i3", "i1", "i5", "i4"]
    assert [bool(verdict.keep) for verdict in found] == [False, False, False, True, True]


def test_deleted_image_that_is_pulled_again_manually_is_not_removed() -> None:
    image_memory = memory(pulled())
    evaluate(image_memory, now_ms=NOW_MS)
    [verdict] = evaluate(image_memory, image(), now_ms=NOW_MS + 1)
    assert verdict.keep == "not pulled by Cube on this node"


def test_image_gc_does_not_forget_an_image_pulled_while_images_are_being_listed() -> None:
    image_memory = memory(pulled(), at_ms=NOW_MS)
    assert image_memory.assess([], NONE_WANTED, set(), NOW_MS, NOW_MS + 5) == []
    assert [record.id for record in image_memory.records] == ["i1"]


def test_image_whose_last_use_is_dated_in_the_future_is_not_kept_forever() -> None:
    image_memory = memory(pulled(), at_ms=NOW_MS + 1000 * DAY_MS)
    [verdict] = evaluate(image_memory, image())
    assert verdict.keep.startswith("last used 0ms ago")
    [verdict] = evaluate(image_memory, image(), now_ms=NOW_MS + DAY_MS)
    assert verdict.keep == ""


def test_image_is_kept_if_it_is_needed_again_after_being_selected_for_removal() -> None:
    image_memory = memory(pulled())
    [verdict] = evaluate(image_memory, image())
    assert image_memory.may_remove(verdict, NONE_WANTED, NOW_MS)
    assert not image_memory.may_remove(verdict, frozenset({APP}), NOW_MS)
    image_memory.pulled(pulled(was_here=True), NOW_MS)
    assert not image_memory.may_remove(verdict, NONE_WANTED, NOW_MS)
    image_memory.removed("i1")
    assert not image_memory.may_remove(verdict, NONE_WANTED, NOW_MS + 10 * DAY_MS)


def test_number_of_image_records_and_names_is_bounded() -> None:
    image_memory = ImageMemory((), DAY_MS)
    for number in range(RECORDS_MAX + 1):
        image_memory.pulled(pulled(f"i{number}", f"a:{number}"), NOW_MS)
    assert len(image_memory.records) == RECORDS_MAX
    for number in range(NAMES_MAX + 1):
        image_memory.pulled(pulled("i0", f"b:{number}", was_here=True), NOW_MS)
    assert len(image_memory.records[0].names) == NAMES_MAX


@pytest.mark.parametrize(
    ("total", "percent", "free_min", "wanted"),
    [
        (1000, 80, 0, 200),
        (1000, 100, 900, 0),
        (1000, 0, 0, 1000),
        # the target is 25% above the free space that the node needs to accept tasks again
        (1000, 80, 400, 500),
        (1000, 80, 4000, 1000),
    ],
)
def test_free_space_target_depends_on_disk_percent_and_minimum_free_bytes(
    total: int, percent: int, free_min: int, wanted: int
) -> None:
    space = DiskSpace(total_bytes=total, free_bytes=0)
    chosen = ImageSettings(disk_percent=percent, free_min_bytes=free_min)
    assert free_space_target_bytes(space, chosen) == wanted


# Model-based test

IDS = ["i1", "i2", "i3"]
NAMES = ["a:1", "a:2", "b:1", "mine:1"]


class Model(RuleBasedStateMachine):
    """A model of a Docker Engine whose images are pulled both by Cube and by other users.

    The model simulates agent restarts. It records who pulled each image and when the image was last
    used, and compares `ImageMemory` with these records.
    """

    @initialize(unused_ms=st.sampled_from([0, 10, 1000]))
    def begin(self, unused_ms: int) -> None:
        self.unused_ms = unused_ms
        self.memory = ImageMemory((), unused_ms)
        self.now_ms = 1_000_000
        # maps each image id in the engine to the image's names
        self.names: dict[str, set[str]] = {}
        # maps the id of each image that Cube pulled to the names that Cube gave it
        self.cubes: dict[str, set[str]] = {}
        self.users: dict[str, str] = {}  # maps each container to the id of its image
        self.wanted: set[str] = set()
        self.used_ms: dict[str, int] = {}

    def _holder(self, name: str) -> str | None:
        return next((id_ for id_, names in self.names.items() if name in names), None)

    def _name(self, id_: str, name: str) -> bool:
        """Assign `name` to the image, and return True if the image did not already have that name."""
        holder = self._holder(name)
        if holder == id_:
            return False
        if holder is not None:
            self.names[holder].discard(name)
        self.names.setdefault(id_, set()).add(name)
        return True

    @rule(id_=st.sampled_from(IDS), name=st.sampled_from(NAMES[:3]))
    def cube_pulls(self, id_: str, name: str) -> None:
        was_here = id_ in self.names
        if not self._name(id_, name):
            return
        if not was_here:
            self.cubes[id_] = set()
        if id_ in self.cubes:
            self.cubes[id_].add(canonical(name))
        self.used_ms[id_] = self.now_ms
        self.memory.pulled(
            ImagePulled(id=id_, name=canonical(name), was_here=was_here), self.now_ms
        )

    @rule(id_=st.sampled_from(IDS), name=st.sampled_from(NAMES))
    def somebody_pulls_or_tags(self, id_: str, name: str) -> None:
        self._name(id_, name)

    @rule(id_=st.sampled_from(IDS))
    def somebody_removes(self, id_: str) -> None:
        if id_ in self.names and id_ not in self.users.values():
            del self.names[id_]
            self.cubes.pop(id_, None)
            # scan now, because a change that is undone between two scans would go unnoticed
            self.assess()

    @rule(container=st.sampled_from("xyz"), id_=st.sampled_from(IDS))
    def container_begins(self, container: str, id_: str) -> None:
        if id_ in self.names:
            self.users[container] = id_

    @rule(container=st.sampled_from("xyz"))
    def container_goes(self, container: str) -> None:
        self.users.pop(container, None)

    @rule(name=st.sampled_from(NAMES))
    def task_comes(self, name: str) -> None:
        self.wanted.add(canonical(name))

    @rule(name=st.sampled_from(NAMES))
    def task_goes(self, name: str) -> None:
        self.wanted.discard(canonical(name))

    @rule(ms=st.integers(0, 2000))
    def time_passes(self, ms: int) -> None:
        self.now_ms += ms

    @rule()
    def agent_dies(self) -> None:
        data = msgspec.json.encode(self.memory.records)
        self.memory = ImageMemory(msgspec.json.decode(data, type=list[ImageRecord]), self.unused_ms)

    @rule()
    def assess(self) -> None:
        seen = [
            ImageSeen(
                id=id_,
                names=tuple(sorted(names)),
                users=tuple(sorted(c for c, of in self.users.items() if of == id_)),
            )
            for id_, names in self.names.items()
        ]
        self.now_ms += 1
        for id_ in self._used():
            self.used_ms[id_] = self.now_ms
        verdicts = self.memory.assess(seen, frozenset(self.wanted), set(), self.now_ms, self.now_ms)
        assert {one.id for one in verdicts} == set(self.names)
        order = [one.used_at_ms for one in verdicts if not one.keep]
        assert order == sorted(order)
        for one in verdicts:
            if not one.keep:
                assert self.memory.may_remove(one, frozenset(self.wanted), self.now_ms)
                assert one.id in self.cubes, "not ours"
                assert one.id not in self._used(), "in use"
                names = {canonical(name) for name in self.names[one.id]}
                assert names <= self.cubes[one.id], "somebody's name"
                assert self.now_ms - self.used_ms[one.id] >= self.unused_ms

    def _used(self) -> set[str]:
        wanted = {
            id_
            for id_, names in self.names.items()
            if {canonical(name) for name in names} & self.wanted
        }
        return wanted | set(self.users.values())

    @invariant()
    def nothing_is_claimed_that_somebody_brought(self) -> None:
        if hasattr(self, "memory"):
            here = {one.id for one in self.memory.records} & set(self.names)
            assert here <= set(self.cubes)


TestModel = Model.TestCase
TestModel.settings = settings(max_examples=examples(60), stateful_step_count=40, deadline=None)


def test_leftover_of_a_build_is_reported_without_its_steps() -> None:
    seen = [
        ImageSeen(id=id_, names=(), size_bytes=1, users=(), is_base=id_ == "step")
        for id_ in ("step", "result")
    ]
    [verdict] = ImageMemory((), DAY_MS).assess(seen, NONE_WANTED, set(), NOW_MS, NOW_MS)
    assert verdict.id == "result" and "docker image rm" in verdict.keep
