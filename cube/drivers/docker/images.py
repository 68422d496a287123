"""Make sure that a task's image is on the engine before the task starts.

Images stored in the cluster are pulled by digest from this node's own registry, and keep the name
that the pull gives them. They are not tagged with the job's image name, because a user could move
that tag manually.

The pull policy `missing` uses a local image if there is one. `always` looks up the tag in the
registry, unless a digest is given. `never` does not pull. Resolved tags are not cached, because
other clients can retag images at any time.

A job is pinned to the digest that ensure() returns, so other nodes must be able to pull that digest.
The containerd store also gives a digest to an image that was built, loaded, committed or retagged
here, and does not say where an image came from. Its digest therefore counts only once it has been
pulled. That downloads nothing, and leaves a name with the digest, as any pull does in the old store.

A tag never stands in for a digest. If the registry does not deliver a digest, the image is copied from
another node, and tagged with its digest, which the engine's old store does not keep.

An image on the engine may have been pulled with another login, or built locally. A job that belongs
to an application may therefore use an image from an external registry only after that registry has
granted access to the job's own login. The grant is recorded as a tag under PROOFS, so that restarts
do not need the registry. Kubernetes does the same (KEP-2535). Such a job gets a copy only from a node
that has that tag.
"""

import asyncio
import contextlib
import hashlib
import logging
from collections.abc import Callable, Iterable
from functools import partial
from typing import NamedTuple
from urllib.parse import quote

import docker.auth
import docker.errors
import docker.utils
import msgspec
import requests

from cube.drivers.docker import archives, hub, image_store
from cube.drivers.docker.arrivals import Arrivals
from cube.drivers.docker.engine.connection import STREAM_ERRORS, Connection, open_stream
from cube.drivers.docker.engine.engine import CONNECT_S, Client, Engine, describe
from cube.drivers.docker.engine.failures import (
    engine_down,
    error_in_progress,
    error_of,
    may_hide_wrong_login,
    own_pull_failed,
    pull_failed,
    registry_failed,
)
from cube.drivers.docker.engine.settings import DockerSettings, OwnRegistry
from cube.drivers.docker.labels import Raw
from cube.drivers.docker.logins import credentials_for, header_for, look_up_header
from cube.drivers.docker.own_pulls import explain_own_pull
from cube.drivers.docker.request import check_paths
from cube.model.diagnostics.refusals import IMAGE_ABSENT, IMAGE_PLATFORM, LOW_DISK
from cube.model.errors import DriverFailed
from cube.model.images.manifests import Platform
from cube.model.images.platforms import Processor, mismatch, normalized, processor_of, runs_on
from cube.model.images.references import (
    ImagePulled,
    canonical,
    copy_name,
    digest_in,
    is_digest,
    pinned,
)
from cube.model.images.repository import PLATFORMS_MAX, short
from cube.model.launch import Launch
from cube.model.security.apps import NODE_IMAGES

log = logging.getLogger(__name__)

# maximum concurrent pulls; matches the engine's default limit on concurrent layer downloads
PULLS_MAX = 3
# the engine reports progress constantly, so a silence this long means that the pull has hung
PULL_IDLE_TIMEOUT_S = 120.0
# maximum number of cached image names; the cache saves one request each time a pinned image is
# started
KNOWN_MAX = 1_000
# a user is waiting for the tag lookup; registries answer within a second
TAG_LOOKUP_TIMEOUT_S = 10.0
# a task is waiting, although its image is here and may be one that no registry has
CONFIRM_TIMEOUT_S = 5.0
MISSING = "image_missing"  # error code for an image that is neither local nor in its registry
# The failures after which an image is copied from another node.
_NOT_DELIVERED = (
    MISSING,
    IMAGE_ABSENT,
    "image_denied",
    "pull_failed",
    "pull_refused",
    "pull_timeout",
)
POLICIES = ("missing", "always", "never")
# a reserved domain (RFC 2606), so no pull can create an image with this name
PROOFS = "cube.invalid"
DIGEST_LINE = b'"status":"Digest: '  # marks the digest in a pull's progress output


class LocalImage(NamedTuple):
    """An image on the engine: one of its local names, and its digest and platform if known."""

    name: str
    digest: str
    platform: str = ""
    id: str = ""

    def is_for(self, wanted: str) -> bool:
        return not (wanted and self.platform) or runs_on(self.platform, wanted)


class Pull(NamedTuple):
    """A request to pull an image.

    `image` is the name used in the job. `source` is the image's repository in this node's registry,
    or empty to pull from the registry that `image` names. `login` holds the credentials for the
    pull.
    """

    image: str
    digest: str
    login: str = ""
    source: str = ""
    platform: str = ""  # empty for the engine's own

    @property
    def repository(self) -> str:
        """Return the repository to pull from, including the tag if there is one."""
        return self.source or self.image.partition("@")[0]

    def failed(self, text: str, status: int) -> DriverFailed:
        if self.source:
            return own_pull_failed(self.image, text)
        return pull_failed(self.image, text, status)


class Images:
    """The image manager for one engine. Use it from a single event loop."""

    def __init__(self, engine: Engine, settings: DockerSettings, registry: OwnRegistry) -> None:
        self._engine = engine
        self.arrivals = Arrivals(engine, settings.data_dir)
        self._settings = settings
        self._registry = registry
        self._pulls = asyncio.Semaphore(PULLS_MAX)
        # Local images by requested reference. Only entries with a digest are trusted, because a tag
        # can be moved at any time.
        self._present: dict[str, LocalImage] = {}
        # The digests of local images that their registries did not confirm. Each is asked for once.
        self._unconfirmed: set[str] = set()
        self.on_pulled: Callable[[ImagePulled], None] = lambda _: None

    def forget(self, launch: Launch) -> bool:
        """Remove the launch spec's image from the cache. Return True if it was cached."""
        return self._present.pop(pinned(launch.image, launch.image_digest), None) is not None

    def forget_all(self) -> None:
        self._present.clear()

    async def name_of(self, launch: Launch) -> str:
        """Return the image's name on the engine, for creating a container."""
        reference = pinned(launch.image, launch.image_digest)
        local = await self._find(reference) if digest_in(reference) else None
        return reference if local is None else local.name

    async def ensure(self, launch: Launch) -> str:
        """Pull the launch spec's image if the pull policy requires it, and return its digest.

        The result is empty if the image did not come from a registry. Raise DriverFailed on failure.
        Cancelling the call aborts the pull.
        """
        processor = processor_of(await self._engine.facts())
        _check_platform(launch, (), processor)
        await self.arrivals.review()
        await self._forget_if_removed(launch)
        try:
            digest = await self._ensure_any(launch)
        except DriverFailed as failure:
            if failure.code == IMAGE_PLATFORM:  # the engine's message names only one platform
                _check_platform(launch, await self._offered(launch), processor)
            raise
        # The engine pulls and starts a foreign image without complaint if it has no other variant.
        local = await self._find(pinned(launch.image, digest))
        # The containerd store can hold several variants under one name, and describes only one.
        may_be_another = launch.docker.platform and await self._engine.has_containerd_store()
        if local and local.platform and not may_be_another:
            _check_platform(launch, (local.platform,), processor)
        if local:
            await self.arrivals.settle(local.id)
        return digest

    async def _forget_if_removed(self, launch: Launch) -> None:
        """Notice a prune now, because a standby may have no way to get the image later."""
        known = self._present.get(pinned(launch.image, launch.image_digest))
        if known and not await self._engine.call(
            partial(image_store.inspect, reference=known.name)
        ):
            self.forget(launch)

    async def _offered(self, launch: Launch) -> tuple[str, ...]:
        """Return the platforms that the registry has for the launch spec's image, or () if unknown."""
        digest = launch.image_digest or digest_in(launch.image)
        source = self._source_of(launch.image, digest)
        login = self._login_for(launch, source)
        is_anonymous = launch.must_prove_access and not login
        try:
            reference = pinned(source or launch.image, digest)
            return await self.platforms_of(reference, login, is_anonymous=is_anonymous)
        except DriverFailed:
            return ()

    async def _ensure_any(self, launch: Launch) -> str:
        """Make the image available, from another node if its registry does not deliver its digest."""
        digest = launch.image_digest or digest_in(launch.image)
        try:
            return await self._ensure_permitted(launch)
        except DriverFailed as failure:
            is_external = digest and not self._source_of(launch.image, digest)
            if failure.code not in _NOT_DELIVERED or not is_external or launch.low_disk:
                raise
            refusal = failure
        app = launch.app if launch.must_prove_access else ""
        try:
            async with self._pulls:
                # Another task may have copied the same image during the wait.
                found = None if app else await self._find(pinned(launch.image, digest))
                if found is None or not found.is_for(normalized(launch.docker.platform)):
                    await self.arrivals.fetch(copy_name(digest), partial(self._copy, digest, app))
        except DriverFailed as failure:
            raise _not_available(launch, refusal, failure) from None
        return digest

    async def _copy(self, digest: str, app: str) -> None:
        """Load the image from the first node that has it, or raise DriverFailed."""
        worst = DriverFailed(MISSING, "no other node has it", transient=False)
        ids, _ = await self._engine.call(image_store.ids_by_name)
        for archive in self._registry.archives(digest, app):
            try:
                async with contextlib.aclosing(archive):
                    image_id = await archives.load(self._engine, archive)
            except DriverFailed as failure:
                worst = failure if failure.transient else worst
                continue
            if image_id:
                log.info("docker_image_copied digest=%s", digest)
                await self._tag(image_id, copy_name(digest), was_here=image_id in ids)
                if app:
                    await self._tag(image_id, _proof(app, digest))
                return
        raise worst

    async def _ensure_permitted(self, launch: Launch) -> str:
        """Make the image available by calling _ensure().

        If the job belongs to an application, first verify that the application may use the image.
        """
        image = launch.image
        policy = launch.docker.pull
        digest = launch.image_digest or digest_in(image)
        # The state machine has already authorized access to the cluster's own images.
        if not launch.must_prove_access or self._source_of(image, digest):
            return await self._ensure(launch)
        reference = pinned(image, digest)
        record = _proof(launch.app, digest) if digest else _tag_record(launch.app, image)
        if digest or policy != "always":
            proved = await self._proved_digests(launch.app, record)
            for known in [digest] if digest and proved else proved:
                found = await self._find(pinned(image, known))
                if found and found.is_for(launch.docker.platform):
                    return known
        granted_digest = await self._prove_access(launch, reference)
        # Pull by digest, which neither creates nor moves a tag, because other jobs use the node's
        # tags.
        await self._ensure(msgspec.structs.replace(launch, image_digest=granted_digest))
        if found := await self._find(pinned(image, granted_digest)):
            await self._tag(found.name, _proof(launch.app, granted_digest))
            if not digest:
                await self._tag(found.name, record)
        return granted_digest

    async def _proved_digests(self, app: str, name: str) -> list[str]:
        """Return the image's digests to which the application has already proved its access."""
        inspected = await self._engine.call(partial(image_store.inspect, reference=name))
        names = image_store.names_of(inspected or {})
        digests = (f"sha256:{entry.rpartition(':')[2]}" for entry in names)
        return [entry for entry in digests if is_digest(entry) and _proof(app, entry) in names]

    async def _prove_access(self, launch: Launch, reference: str) -> str:
        """Return the digest that the registry reports for the job's login, or raise DriverFailed.

        A pull does not prove access, because the engine answers a pull by digest from its cache.
        """
        grant = (
            "an operator can allow the node's images and logins with "
            f"`cube app grant {launch.app} {NODE_IMAGES}`"
        )
        if launch.docker.pull == "never":
            raise DriverFailed(
                MISSING,
                f"application {launch.app} has not pulled {reference} on this node and the pull "
                f"policy is never; {grant}",
                transient=False,
            )
        try:
            granted_digest = await self.digest_of(
                reference, launch.login, is_anonymous=not launch.login
            )
        except DriverFailed as failure:
            hint = "" if failure.transient else f"; {grant}"
            raise DriverFailed(
                failure.code,
                f"cannot pull {launch.image}: {failure.message}{hint}",
                transient=failure.transient,
            ) from None
        return digest_in(reference) or granted_digest

    async def _ensure(self, launch: Launch) -> str:
        """Make the image available from this node or from its registry."""
        image = launch.image
        policy = launch.docker.pull
        if policy not in POLICIES:
            raise DriverFailed(
                "bad_option", f"docker.pull must be one of {', '.join(POLICIES)}", transient=False
            )
        digest = launch.image_digest or digest_in(image)
        reference = pinned(image, digest)
        source = self._source_of(image, digest)
        # A digest always identifies the same image, so even "always" need not contact the registry.
        may_use_local = policy != "always" or bool(digest)
        wanted = normalized(launch.docker.platform)
        pull = Pull(image, digest, self._login_for(launch, source), source, wanted)
        found = await self._find(reference) if may_use_local else None
        if found is not None and (found.is_for(wanted) or policy == "never"):
            return await self._use_local(launch, pull, found)
        if policy == "never":
            manual_reference = pinned(source, digest) if source else reference
            raise DriverFailed(
                IMAGE_ABSENT,
                f"image {reference} is not on this node and the pull policy is never; "
                f"run docker pull {manual_reference} there, or set the policy to missing",
                transient=False,
            )
        if source and not self._registry.address():
            raise DriverFailed(
                "registry_off",
                f"cannot pull {image} from this cluster: [images] port is 0 in this node's configuration",
                transient=False,
            )
        if launch.low_disk:
            return await self._without_pull(launch, reference)
        async with self._pulls:
            # Another task may have pulled the same image during the wait.
            found = await self._find(reference) if may_use_local else None
            if found is not None and found.is_for(wanted):
                return await self._use_local(launch, pull, found)
            pulled = await self._pull_and_report(pull)
            if pulled and not digest and await self._engine.has_containerd_store():
                await self._confirm(pull._replace(digest=pulled))
            _ = self._present.pop(reference, None)
            _ = await self._find(reference)  # this lookup validates and caches the pulled image
        return pulled

    async def _use_local(self, launch: Launch, pull: Pull, found: LocalImage) -> str:
        """Return the digest to report for an image that is here, or "" if no registry has it."""
        if not found.digest or not await self._engine.has_containerd_store():
            return found.digest
        may_ask = launch.docker.pull != "never" and not launch.low_disk
        if not pull.digest:
            pull = pull._replace(digest=found.digest)
            return found.digest if await self._is_confirmed(pull, may_ask=may_ask) else ""
        if pull.source and found.name in (pinned(pull.image, pull.digest), pull.digest):
            # The image was built here. Without a pull, the clean-up would never remove it.
            await self._is_confirmed(pull, may_ask=may_ask)
        return pull.digest

    async def _is_confirmed(self, pull: Pull, *, may_ask: bool) -> bool:
        """Return True if the digest has been pulled from its repository, before or now."""
        name = _short_name(pull.repository, pull.digest)
        if await self._engine.call(partial(image_store.has_name, name=name)):
            return True
        if not may_ask or name in self._unconfirmed:
            return False
        if await self._confirm(pull):
            return True
        if len(self._unconfirmed) >= KNOWN_MAX:
            self._unconfirmed.pop()
        self._unconfirmed.add(name)
        return False

    async def _confirm(self, pull: Pull) -> bool:
        """Pull the digest of an image that is here. Return False if that fails or is slow.

        Nothing is downloaded, so this skips Arrivals, whose listings of all images take long.
        """
        try:
            async with asyncio.timeout(CONFIRM_TIMEOUT_S):
                await self._pull(pull)
        except (DriverFailed, TimeoutError) as error:
            log.info("docker_digest_unconfirmed image=%s cause=%r", pull.image, str(error))
            return False
        if pull.source:
            name = canonical(pinned(pull.source, pull.digest))
            self.on_pulled(
                ImagePulled(id=pull.digest, name=name, was_here=True, is_from_cluster=True)
            )
        return True

    async def _without_pull(self, launch: Launch, reference: str) -> str:
        """Return the registry's digest for the image if that is here already, or raise DriverFailed."""
        digest = ""
        if not digest_in(reference):
            with contextlib.suppress(DriverFailed):
                digest = await self.digest_of(reference, launch.login)
        found = await self._find(pinned(launch.image, digest)) if digest else None
        if found is not None and found.is_for(normalized(launch.docker.platform)):
            return digest
        message = f"cannot pull {launch.image} onto a nearly full disk: {launch.low_disk}"
        raise DriverFailed(LOW_DISK, message, transient=False)

    async def digest_of(self, image: str, login: str, *, is_anonymous: bool = False) -> str:
        """Resolve an image name to a digest using its registry. See cube.ports.images.ImageStore."""
        registry, _ = _repository(image)

        def ask_hub(client: Client) -> str:
            credentials = {} if is_anonymous else credentials_for(registry, login)
            return hub.current_digest(image, credentials) if hub.is_direct(client.info()) else ""

        if registry == docker.auth.INDEX_NAME and (digest := await self._engine.call(ask_hub)):
            return digest
        return str((await self._describe(image, login, is_anonymous))["Descriptor"]["digest"])

    async def platforms_of(
        self, image: str, login: str, *, is_anonymous: bool = False
    ) -> tuple[str, ...]:
        """Ask an image's registry for its platforms. See cube.ports.images.ImageStore."""
        listed = (await self._describe(image, login, is_anonymous)).get("Platforms") or ()
        found = {msgspec.convert(one, Platform).text for one in listed}
        return tuple(sorted(found - {""}))[:PLATFORMS_MAX]

    async def _describe(self, image: str, login: str, is_anonymous: bool) -> Raw:
        """Return what the registry says about an image.

        The request goes through the engine, because the engine has the proxy settings and
        certificates and knows which registries need no TLS. With `is_anonymous`, the host's login
        is not used.
        """
        registry, _ = _repository(image)

        def ask(client: Client) -> Raw:
            response = _look_up(client, image, {} if is_anonymous else header_for(registry, login))
            if not response.ok:
                raise registry_failed(error_of(response.content), response.status_code)
            described: Raw = response.json()
            return described

        return await self._engine.call(ask)

    def _login_for(self, launch: Launch, source: str) -> str:
        """Return the registry credentials for pulling the image.

        Use the credentials of the cluster's registry if `source` is set, or if the image name
        starts with that registry's address and the job is not restricted to an application.
        Otherwise, use the job's own credentials.
        """
        is_own_address = launch.image.startswith(f"{self._registry.address()}/")
        if source or (is_own_address and not launch.app):
            return f"engine:{self._registry.password}"
        return launch.login

    def _source_of(self, image: str, digest: str) -> str:
        """Return the image's repository in this node's registry, or "" if it is not stored there."""
        repository = self._registry.repository_of(image, digest) if digest else ""
        return f"{self._registry.address()}/{repository}" if repository else ""

    async def _find(self, reference: str) -> LocalImage | None:
        """Return the local image for a reference, or None if it is not on the engine.

        A digest identifies the same image in every repository, so an image pulled from another
        repository or another registry port also matches. Raise DriverFailed if the image's working
        directory is a forbidden path.
        """
        known = self._present.get(reference) if digest_in(reference) else None
        if known is not None:
            return known
        id_is_digest = await self._engine.has_containerd_store()

        def ask(client: Client) -> LocalImage | None:
            name = reference
            digest = digest_in(reference)
            inspected = image_store.inspect(client, name)
            if inspected is None and digest:
                name = image_store.name_by_digest(client, digest, id_is_digest=id_is_digest)
                inspected = image_store.inspect(client, name) if name else None
            if inspected is None:
                return None
            check_paths((inspected.get("Config") or {}).get("WorkingDir") or "")
            digests = inspected.get("RepoDigests") or ()
            parts = (inspected.get(key) or "" for key in ("Os", "Architecture", "Variant"))
            found_digest = digest or _digest_among(digests, name)
            return LocalImage(name, found_digest, Platform(*parts).text, inspected["Id"])

        found = await self._engine.call(ask)
        if found is not None:
            if len(self._present) >= KNOWN_MAX:
                self._present.pop(next(iter(self._present)))
            self._present[reference] = found
        return found

    async def _pull_and_report(self, pull: Pull) -> str:
        """Pull the image, and call on_pulled if the pull gave it a new name on the engine."""
        wanted = canonical(pinned(pull.repository, pull.digest))
        inspect = partial(image_store.inspect, reference=wanted)
        before = await self._engine.call(inspect) or {}
        ids, _ = await self._engine.call(image_store.ids_by_name)
        try:
            pulled = await self.arrivals.fetch(wanted, partial(self._pull, pull))
        except DriverFailed as failure:
            if not pull.source:
                raise
            raise await explain_own_pull(
                self._engine, self._registry, pull.image, failure
            ) from None
        # If the pull is not reported, the image stays until it is removed manually.
        with contextlib.suppress(DriverFailed):
            image_id = (await self._engine.call(inspect) or {}).get("Id")
            if image_id is not None and before.get("Id") != image_id:
                self.on_pulled(
                    ImagePulled(
                        id=image_id,
                        name=wanted,
                        was_here=image_id in ids,
                        is_from_cluster=bool(pull.source),
                    )
                )
        return pulled

    async def _tag(self, name: str, image: str, *, was_here: bool = True) -> None:
        """Tag the local image `name` as `image`, and report the new name to on_pulled."""

        def tag(client: Client) -> str:
            repository, tag = docker.utils.parse_repository_tag(image)
            client.tag(name, repository, tag or "latest")
            inspected = image_store.inspect(client, name)
            return str(inspected["Id"]) if inspected else ""

        image_id = await self._engine.call(tag)
        self.on_pulled(ImagePulled(id=image_id, name=canonical(image), was_here=was_here))

    async def _pull(self, pull: Pull) -> str:
        """Pull the image. Return the requested digest, or the digest that the tag resolved to."""
        digest = pull.digest
        log.info("docker_pull image=%s digest=%s source=%s", pull.image, digest, pull.source)
        timeout_s = self._settings.pull_timeout_ms / 1000
        try:
            async with self._engine.stream_slot(), asyncio.timeout(timeout_s):
                reported_digest = await _run_pull(self._engine, pull)
        except TimeoutError:
            raise DriverFailed(
                "pull_timeout",
                f"timed out after {timeout_s:g}s pulling {pull.image}",
                transient=True,
            ) from None
        return digest or reported_digest


def _check_platform(launch: Launch, platforms: Iterable[str], processor: Processor) -> None:
    if why := mismatch(platforms, launch.docker.platform, processor):
        raise DriverFailed(IMAGE_PLATFORM, f"cannot run {launch.image}: {why}", transient=False)


def _not_available(launch: Launch, refusal: DriverFailed, copy: DriverFailed) -> DriverFailed:
    """Return the error for a digest that neither its registry nor another node has delivered."""
    if copy.transient:
        return DriverFailed(refusal.code, f"{copy.message}; {refusal.message}", transient=True)
    if refusal.code != MISSING or digest_in(launch.image):
        return refusal
    return DriverFailed(
        MISSING,
        f"{launch.image} is pinned to {short(launch.image_digest)}, which neither its registry nor "
        "another node has; to run the image that the tag has now, deploy with cube run --pull "
        f"({refusal.message})",
        transient=False,
    )


async def id_of(engine: Engine, digest: str, app: str) -> str:
    """Return the id of the image with this digest, or "" if it is not on the engine.

    With `app`, the image counts only if that application has proved its access to it here.
    """
    id_is_digest = await engine.has_containerd_store()

    def ask(client: Client) -> str:
        name = _proof(app, digest)
        if not app:
            name = image_store.name_by_digest(client, digest, id_is_digest=id_is_digest)
        found = image_store.inspect(client, name) if name else None
        return str(found["Id"]) if found else ""

    return await engine.call(ask)


def _proof(app: str, digest: str) -> str:
    """Return the tag that proves the application's access to the image with this digest."""
    return f"{PROOFS}/{app}:{digest.partition(':')[2]}"


def _tag_record(app: str, image: str) -> str:
    """Return the tag that records which image this name last resolved to for the application."""
    return f"{PROOFS}/{app}:tag-{hashlib.sha256(canonical(image).encode()).hexdigest()}"


def _digest_among(repo_digests: Iterable[str], reference: str) -> str:
    """Return the image's digest in the reference's own repository, or "" if it has none."""
    repository = _repository(reference.partition("@")[0])
    matching = [
        digest
        for name, _, digest in (entry.partition("@") for entry in sorted(repo_digests))
        if is_digest(digest) and _repository(name) == repository
    ]
    return matching[0] if matching else ""


def _repository(name: str) -> tuple[str, str]:
    """Return the normalized (registry, path) pair for an image name."""
    repository, _ = docker.utils.parse_repository_tag(name)
    host, slash, path = repository.partition("/")
    # The engine treats the first component of an image name as a host if it contains a capital
    # letter. The SDK does not, so it would choose the credentials for Docker Hub.
    if slash and host != host.lower():
        return host, path
    registry, path = docker.auth.resolve_repository_name(repository)
    return registry, path.removeprefix("library/") if registry == docker.auth.INDEX_NAME else path


def _short_name(image: str, digest: str) -> str:
    """Return the image's repository with a digest, as the engine lists it."""
    registry, path = _repository(image)
    return (
        f"{path}@{digest}" if registry == docker.auth.INDEX_NAME else f"{registry}/{path}@{digest}"
    )


def _look_up(client: Client, image: str, headers: dict[str, str]) -> requests.Response:
    return client.get(
        f"{client.base_url}/v{client.api_version}/distribution/{quote(image)}/json",
        headers=headers,
        timeout=(CONNECT_S, TAG_LOOKUP_TIMEOUT_S),
    )


async def _clarified(engine: Engine, pull: Pull, headers: dict[str, str], message: str) -> str:
    """Return a failed pull's message, or the registry's own if it has rejected the login."""
    if not headers or not may_hide_wrong_login(message):
        return message
    image = pinned(pull.repository, pull.digest)
    response = await engine.call(partial(_look_up, image=image, headers=headers))
    is_rejected = response.status_code == requests.codes.unauthorized
    return error_of(response.content) if is_rejected else message


async def _run_pull(engine: Engine, pull: Pull) -> str:
    """Pull the image, and return the digest that the engine reports, or "" if it reports none.

    Cancelling the call closes the connection, which makes the engine abort the pull.
    """
    try:
        repository, tag = docker.utils.parse_repository_tag(pull.repository)
        registry, _ = _repository(pull.repository)
        query = {"fromImage": repository, "tag": pull.digest or tag or "latest"}
        headers = await look_up_header(registry, pull.login)
        async with open_stream(
            engine,
            "POST",
            "/images/create",
            query={**query, "platform": pull.platform} if pull.platform else query,
            headers=headers,
            idle_timeout_s=PULL_IDLE_TIMEOUT_S,
        ) as connection:
            if not connection.is_ok:
                message = await connection.error_message()
                message = await _clarified(engine, pull, headers, message)
                raise pull.failed(message, connection.status)
            return await _read_progress(connection, pull)
    except STREAM_ERRORS as error:
        raise engine_down(
            f"lost the connection to the Docker Engine while pulling {pull.image}: {describe(error)}"
        ) from None


async def _read_progress(connection: Connection, pull: Pull) -> str:
    """Read the pull's progress output to the end.

    An error may appear in the output even after a successful status.
    """
    digest = ""
    async for line in connection.lines():
        if error := error_in_progress(line):
            raise pull.failed(*error)
        if DIGEST_LINE in line:
            found = line.partition(DIGEST_LINE)[2].partition(b'"')[0].decode(errors="replace")
            if is_digest(found):
                digest = found
    return digest
