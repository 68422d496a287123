"""Troubleshooting advice for task failures, chosen by error code.

The advice must fit the error. For example, there is no point in checking the logs of a task that
never ran.
"""

from cube.model.diagnostics.explain import Reason
from cube.model.diagnostics.refusals import (
    BAD_OPTION,
    IMAGE_ERRORS,
    IMAGE_PLATFORM,
    KEYS,
    PORT_TAKEN,
    SELF_EXPLANATORY,
)
from cube.model.reasons import TaskReason, task_reason_of
from cube.model.spelling import Spelling


def is_job_error(code: str) -> bool:
    """Return True if the job itself causes the error, meaning that it would occur on any node."""
    return code in IMAGE_ERRORS or code in KEYS or code in BAD_OPTION


def advice(
    failure: Reason | None, group: str, task: str, spelling: Spelling, *, has_checks: bool = True
) -> tuple[str, ...]:
    """Return advice on which commands to run or which job file keys to change.

    `group` and `task` are the names of the group and the task. If the group has no checks of its
    own, a failing check is the image's.
    """
    code = "" if failure is None else failure.code
    start_advice = start_failure_advice(code, group, spelling)
    if start_advice is not None:
        return start_advice
    checks = spelling.group(group, "checks")
    is_unhealthy = task_reason_of(code) in (TaskReason.UNHEALTHY, TaskReason.CHECK_FAILING)
    if is_unhealthy and not has_checks:
        off = "disable: true" if spelling.is_compose else "false"
        return (
            f"cube logs {task}",
            f"this is the image's HEALTHCHECK; in {spelling.file}, {checks} replaces it, and "
            f"{spelling.setting('docker.healthcheck', off, group)} turns it off",
        )
    if is_unhealthy:
        return (
            f"cube logs {task}",
            f"check {checks} in {spelling.file}; if the task starts slowly, raise start_period",
        )
    return (f"cube logs {task}",)


def platform_advice(group: str, spelling: Spelling, node_platform: str = "") -> tuple[str, ...]:
    """Return advice for an image that is built for another architecture than the nodes."""
    key = spelling.group(group, "docker.platform")
    flag = f"--platform {node_platform}" if node_platform else "--platform"
    return (
        f"use an image for the nodes' architecture: cube run --build, or docker build {flag}",
        f"or use emulation (slow): set {key}, and install qemu-user-static on the nodes",
    )


def start_failure_advice(code: str, group: str, spelling: Spelling) -> tuple[str, ...] | None:
    """Return advice for a task that could not be started, or None for other error codes."""
    if code == "pull_failed":  # a transient failure of the registry or the network
        return (
            f"check that the registry in {spelling.group(group, 'image')} is correct and reachable",
            "cube image push NAME    uploads an image that exists only on your machine",
        )
    if code == IMAGE_PLATFORM:
        return platform_advice(group, spelling)
    if code in IMAGE_ERRORS:
        return (
            f"check the name and tag of {spelling.group(group, 'image')} in {spelling.file}",
            "cube image push NAME    uploads an image that exists only on your machine",
            f"for a private registry, set {spelling.group(group, 'docker.registry_secret')}",
        )
    if code == "image_unavailable":
        return (
            "cube node ls    the image may be on a node that is down",
            "if the image is lost, push it and deploy again",
        )
    if code == PORT_TAKEN:
        return (
            "stop the program that uses the port; the task then starts automatically",
            f"or choose another port in {spelling.file}: {spelling.group(group, 'ports')}",
        )
    if code in KEYS:
        return (f"check {spelling.group(group, KEYS[code])} in {spelling.file}",)
    if code in BAD_OPTION:
        return (f"check {spelling.group(group)} in {spelling.file}",)
    return () if code in SELF_EXPLANATORY else None
