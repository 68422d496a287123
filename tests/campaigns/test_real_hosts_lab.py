"""Test how the QEMU campaign chooses between KVM and emulation."""

import os
from pathlib import Path

import pytest

from tests.real_hosts.lab import boots_with_kvm

PANIC = "Kernel panic - not syncing: VFS: Unable to mount root fs on unknown-block(0,0)"


@pytest.mark.parametrize(
    ("script", "timeout_s", "expected"),
    [
        pytest.param(f"echo '{PANIC}'", 60, True, id="boots"),
        pytest.param("echo 'failed to initialize kvm' >&2; exit 1", 60, False, id="no-device"),
        pytest.param("exit 0", 60, False, id="resets-early"),
        pytest.param("echo 'KVM internal error' >&2; exec sleep 600", 0.1, False, id="pauses"),
    ],
)
def test_kvm_is_used_only_if_it_boots_the_kernel(
    script: str, timeout_s: float, expected: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    qemu = tmp_path / "qemu-system-x86_64"
    qemu.write_text(f"#!/bin/sh\n{script}\n")
    qemu.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.defpath}")
    assert boots_with_kvm(tmp_path / "vmlinuz", timeout_s) is expected
