"""Hide from viewers the parts of a job spec into which a variable can put a password.

For a viewer's token, `Call.state` returns the result of `ViewerStates.of`. Messages are not changed
here, because nodes redact them before they reach the log (see cube.model.security.variables).
"""

import re
from collections.abc import Mapping

import immutables
import msgspec
from msgspec.structs import replace

from cube.jobfile.one_task import BOOK_ID
from cube.model.cluster import ClusterState, Job
from cube.model.ids import JobId
from cube.model.job import CheckSpec, GroupSpec, Hook, JobSpec, MountSpec, MountType
from cube.model.middlewares import Middleware
from cube.model.security.redaction import HIDDEN
from cube.model.storage.bundles import is_bundle_repository

INLINE_JOBS_MAX = 200  # hiding this many jobs for the first time takes about 20 ms
_Path = tuple[object, ...]
_MASK = re.compile(rb'[:\[]"/?\(hidden(-\d+)?\)"')


class ViewerStates:
    """A cache of the state as viewers see it. Only the jobs that have changed are converted again."""

    def __init__(self) -> None:
        # Replaced as a pair, because threads also read `Call.state`.
        self._known: tuple[immutables.Map[JobId, Job], immutables.Map[JobId, Job]] = (
            immutables.Map(),
            immutables.Map(),
        )

    def of(self, state: ClusterState) -> ClusterState:
        before, shown = self._known
        if state.jobs is not before:
            changed = {
                id_: _hidden_job(job, before.get(id_), shown.get(id_))
                for id_, job in state.jobs.items()
                if before.get(id_) is not job
            }
            shown = shown.update(changed)
            if len(shown) > len(state.jobs):
                shown = immutables.Map((id_, shown[id_]) for id_ in state.jobs)
            self._known = state.jobs, shown
        # Bundles may hold private files, and their digests would confirm a guess about one.
        images = state.repositories
        for name in filter(is_bundle_repository, state.repositories):
            images = images.delete(name)
        return replace(state, jobs=shown, repositories=images)

    def may_be_slow(self, state: ClusterState) -> bool:
        return len(state.jobs) > INLINE_JOBS_MAX and state.jobs is not self._known[0]


def hidden_spec(spec: JobSpec) -> JobSpec:
    """Return the spec as viewers would see it if it were a job's newest version."""
    return _Masks().spec(spec)


def has_masks(spec: JobSpec) -> bool:
    """Return True if the spec was copied from what a viewer sees, and so lacks its real values."""
    return _MASK.search(msgspec.json.encode(spec)) is not None


def _hidden_job(job: Job, before: Job | None, shown: Job | None) -> Job:
    if before is not None and shown is not None and before.versions is job.versions:
        return replace(job, versions=shown.versions)
    masks = _Masks()
    newest_first = [
        replace(
            version,
            spec=masks.spec(version.spec),
            checkout=version.checkout and version.checkout.without_files(),
        )
        for version in reversed(job.versions)
    ]
    return replace(job, versions=tuple(reversed(newest_first)))


class _Masks:
    """The replacements for the values in the versions of one job.

    The first value in each place becomes `(hidden)`, the next different one `(hidden-2)`, and so on.
    Versions therefore differ in the same places as before, on which the status of a rollout depends.
    The result is still a valid job file.
    """

    def __init__(self) -> None:
        self._seen: dict[_Path, list[object]] = {}

    def spec(self, spec: JobSpec) -> JobSpec:
        book_id = {BOOK_ID: spec.meta[BOOK_ID]} if BOOK_ID in spec.meta else {}
        return replace(
            spec,
            meta=self._values(("meta",), spec.meta) | book_id,
            confidential=self._words(("confidential",), spec.confidential),
            groups={name: self._group(name, group) for name, group in spec.groups.items()},
            volumes={
                name: replace(options, before=self._words(("before", name), options.before))
                for name, options in spec.volumes.items()
            },
        )

    def _group(self, name: str, group: GroupSpec) -> GroupSpec:
        docker = group.docker
        if docker.labels or docker.post_start or docker.pre_stop:
            docker = replace(
                docker,
                labels=self._values(("labels", name), docker.labels),
                post_start=self._hooks(("post_start", name), docker.post_start),
                pre_stop=self._hooks(("pre_stop", name), docker.pre_stop),
            )
        return replace(
            group,
            command=self._words(("command", name), group.command),
            entrypoint=self._words(("entrypoint", name), group.entrypoint),
            env=self._values(("env", name), group.env),
            checks=tuple(self._check(("checks", name, one.name), one) for one in group.checks),
            middlewares=tuple(
                self._middleware(("middlewares", name, at), one)
                for at, one in enumerate(group.middlewares)
            ),
            docker=docker,
            mounts=tuple(self._mount(("mounts", name), one) for one in group.mounts),
        )

    def _mount(self, path: _Path, mount: MountSpec) -> MountSpec:
        if mount.type is not MountType.FILES:
            return mount
        return replace(mount, source=self._mask((*path, mount.target), mount.source))

    def _check(self, path: _Path, check: CheckSpec) -> CheckSpec:
        return replace(
            check,
            command=self._words((*path, "command"), check.command),
            path="/" if check.path == "/" else f"/{self._mask(path, check.path)}",
        )

    def _hooks(self, path: _Path, hooks: tuple[Hook, ...]) -> tuple[Hook, ...]:
        return tuple(
            replace(
                hook,
                command=self._words((*path, at), hook.command),
                env=self._values((*path, at), hook.env),
            )
            for at, hook in enumerate(hooks)
        )

    def _middleware(self, path: _Path, step: Middleware) -> Middleware:
        return replace(
            step,
            redirect_from=step.redirect_from and self._mask((*path, "from"), step.redirect_from),
            redirect_to=step.redirect_to and self._mask((*path, "to"), step.redirect_to),
            request_headers=self._values((*path, "request"), step.request_headers),
            response_headers=self._values((*path, "response"), step.response_headers),
        )

    def _words(self, path: _Path, words: tuple[str, ...]) -> tuple[str, ...]:
        """Hide a list as a whole, because its length would reveal the spaces in a password."""
        return words and (self._mask(path, words),)

    def _values[V](self, path: _Path, values: Mapping[str, str | V]) -> dict[str, str | V]:
        """Hide the strings in a mapping. Its keys and its references to secrets are kept."""
        return {
            key: self._mask((*path, key), value) if isinstance(value, str) else value
            for key, value in values.items()
        }

    def _mask(self, path: _Path, value: object) -> str:
        seen = self._seen.setdefault(path, [value])
        if value == seen[0]:
            return HIDDEN
        if value not in seen:
            seen.append(value)
        return f"{HIDDEN[:-1]}-{seen.index(value) + 1})"
