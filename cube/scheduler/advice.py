"""What to do about a failure, by its code: reading the output of a task that never ran helps nobody."""

from __future__ import annotations

from cube.model.diagnostics.explain import Reason
from cube.model.diagnostics.refusals import BAD_OPTION, KEYS, OF_IMAGE, PORT_TAKEN, TELLS_WHAT_TO_DO
from cube.model.reasons import IMAGE_CHECK, TaskReason, task_reason_of


def is_of_job(code: str) -> bool:
    """Return True if the job is to blame: another node would fail in the same way."""
    return code in OF_IMAGE or code in KEYS or code in BAD_OPTION


def advice(failure: Reason | None, group: str, task: str) -> tuple[str, ...]:
    """Return what helps, as lines to type or keys to change. `group` and `task` are names."""
    code = "" if failure is None else failure.code
    known = of_refusal(code, group)
    if known is not None:
        return known
    if failure is not None and failure.message.startswith(f"check {IMAGE_CHECK}: "):
        return (
            f"cube logs {task}",
            f"this is the image's HEALTHCHECK; in the job file, groups.{group}.checks replaces it, and "
            f"groups.{group}.docker.healthcheck = false turns it off",
        )
    if task_reason_of(code) in (TaskReason.UNHEALTHY, TaskReason.CHECK_FAILING):
        return (
            f"cube logs {task}",
            f"check groups.{group}.checks in the job file; a slow start needs a longer start_period",
        )
    return (f"cube logs {task}",)


def of_refusal(code: str, group: str) -> tuple[str, ...] | None:
    """Return what helps where the task could not be started; None: it is no such code."""
    if code == "pull_failed":  # known to pass: the registry, or the way to it, is at fault
        return (
            f"check that the registry responds, and its name in groups.{group}.image",
            "cube image push NAME    sends an image that is only on your machine",
        )
    if code in OF_IMAGE:
        return (
            f"check groups.{group}.image in the job file: its name and tag",
            "cube image push NAME    sends an image that is only on your machine",
            f"a private registry needs a login: groups.{group}.docker.registry_secret",
        )
    if code == "image_unavailable":
        return (
            "cube node ls    a node that is down may have it",
            "if it is lost, push the image and run the job again",
        )
    if code == PORT_TAKEN:
        return (
            "stop what uses the port; the task then starts by itself",
            f"or choose another one in the job file: groups.{group}.ports",
        )
    if code in KEYS:
        return (f"check groups.{group}.{KEYS[code]} in the job file",)
    if code in BAD_OPTION:
        return (f"check groups.{group} in the job file",)
    return () if code in TELLS_WHAT_TO_DO else None
