"""Tests for the rules about which images a processor runs. The cases follow containerd's."""

import pytest

from cube.model.images.platforms import Processor, mismatch, normalized, processor_of, runs_on

AMD, ARM = "linux/amd64", "linux/arm64"


@pytest.mark.parametrize(
    ("text", "usual"),
    [
        ("x86_64", AMD), ("linux/x86-64", AMD), ("aarch64", ARM), ("linux/arm64/v8", ARM),
        ("arm64", ARM), ("i686", "linux/386"), ("armv7l", "linux/arm/v7"),
        ("linux/arm", "linux/arm/v7"), ("arm/v6", "linux/arm/v6"), ("riscv64", "linux/riscv64"),
        ("windows/amd64", "windows/amd64"), ("linux", ""), ("", ""),
    ],
)  # fmt: skip
def test_platform_has_one_usual_spelling(text: str, usual: str) -> None:
    assert normalized(text) == usual


@pytest.mark.parametrize(
    ("image", "host", "runs"),
    [
        (AMD, AMD, True), (ARM, AMD, False), (AMD, ARM, False), ("linux/arm64/v8", ARM, True),
        ("linux/386", AMD, True), (AMD, "i686", False), ("linux/386", ARM, False),
        ("linux/amd64/v2", AMD, True), ("linux/arm/v7", ARM, True), ("linux/arm/v7", AMD, False),
        ("linux/arm/v6", "armv7l", True), ("linux/arm/v7", "armv6l", False), (ARM, "armv7l", False),
        ("windows/amd64", AMD, False), ("plan9/amd64", AMD, False),
    ],
)  # fmt: skip
def test_processor_runs_its_own_and_its_32_bit_images(image: str, host: str, runs: bool) -> None:
    assert runs_on(image, host) is runs


@pytest.mark.parametrize(
    ("platforms", "wanted", "node", "reason"),
    [
        ((ARM,), "", Processor(AMD), "the image is for linux/arm64, but the node is linux/amd64"),
        ((AMD, ARM), "", Processor(ARM), ""),
        ((), "", Processor(ARM), ""),
        ((ARM,), "", Processor(""), ""),
        ((ARM,), "", Processor(AMD, (ARM,)), "but the node is linux/amd64"),
        ((ARM,), ARM, Processor(AMD, (ARM,)), ""),
        ((), ARM, Processor(AMD), "requires linux/arm64, but the node is linux/amd64 and has no"),
        ((AMD,), ARM, Processor(ARM), "is for linux/amd64, but the job requires linux/arm64"),
    ],
)
def test_mismatch_names_both_platforms_and_allows_emulation_only_on_request(
    platforms: tuple[str, ...], wanted: str, node: Processor, reason: str
) -> None:
    found = mismatch(platforms, wanted, node)
    assert reason in found if reason else not found


def test_engines_architecture_counts_before_the_agents() -> None:
    assert processor_of({"arch": "x86_64", "emulates": ARM}, "arm64") == (AMD, (ARM,))
    assert processor_of({}, "arm64") == (ARM, ())
