"""Images: there when a task starts.

What the cluster has itself comes from this node's own registry, by digest, and keeps the name that this
gives it on the engine: a tag of the job's name could be one that somebody moved by hand.

`missing` takes the image that is here; `always` asks the registry what the tag means, unless there is a
digest; `never` pulls nothing. What a tag means is not remembered, because anyone may tag beside us.

An image on the engine may have been pulled with another login, or built there. So an application's job gets
an image of another registry only after that registry has shown it to the job's own login. A tag below
PROOFS records this, so that restarts need no registry. Kubernetes does the same (KEP-2535).
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import json
import logging
import re
from collections.abc import Callable, Iterable
from functools import partial
from typing import NamedTuple
from urllib.parse import quote

import docker.auth
import docker.errors
import docker.utils
import msgspec
import requests

from cube.drivers.docker import image_store
from cube.drivers.docker.engine.channel import Channel
from cube.drivers.docker.engine.engine import CONNECT_S, Client, Engine
from cube.drivers.docker.engine.failures import (
    WEATHER,
    engine_down,
    own_pull_failed,
    pull_failed,
)
from cube.drivers.docker.engine.settings import DockerSettings, OwnRegistry
from cube.drivers.docker.logins import header_for
from cube.drivers.docker.request import check_paths
from cube.model.errors import DriverFailed
from cube.model.images.references import ImagePulled, canonical, digest_in, is_digest, pinned
from cube.model.launch import Launch
from cube.model.parsing.addresses import split_address
from cube.model.security.apps import NODE_IMAGES

log = logging.getLogger(__name__)

PULLS_MAX = 3  # at once, as the engine's own default for layers
PULL_SILENCE_S = 120.0  # the engine reports progress all the time; so long a silence is a hang
KNOWN_MAX = 1_000  # names remembered as present: with a digest, that saves a request per start
TAG_S = 10.0  # a person waits for what a tag means; registries answer within one second
MISSING = "image_missing"  # code of a failure: it is not here, and not in its registry
POLICIES = ("missing", "always", "never")
# By policy: those by which a tag is looked up when the digest that it had is gone.
_INSTEAD = {"missing": ("always", "never"), "always": ("always",), "never": ("never",)}
PROOFS = "cube.invalid"  # no pull can create such a name (RFC 2606)
DIGEST_LINE = b'"status":"Digest: '  # among the progress of a pull


# Before the name of a public registry, which has a dot.
_SHARED = re.compile(r"^127(?:\.\d+){3}:\d+/(?=[^/:]+\.[^/:]+/)")


class LocalImage(NamedTuple):
    """An image that is on the engine, under this name of all that mean it. Its digest may be unknown."""

    name: str
    digest: str


class Pull(NamedTuple):
    """`image`: as the job writes it. `source`: the repository of this node's own registry that has it;
    empty: the image's own registry is asked, with that login."""

    image: str
    digest: str
    login: str = ""
    source: str = ""

    @property
    def repository(self) -> str:
        """With its tag, should it have one."""
        return self.source or self.image.partition("@")[0]

    def failed(self, text: str) -> DriverFailed:
        return (own_pull_failed if self.source else pull_failed)(self.image, text)


class Images:
    """Of one engine. Owned by one event loop."""

    def __init__(self, engine: Engine, settings: DockerSettings, registry: OwnRegistry) -> None:
        self._engine = engine
        self._settings = settings
        self._registry = registry
        self._pulls = asyncio.Semaphore(PULLS_MAX)
        # By the reference that was asked for. It counts for digests only: what a tag means, anybody may
        # change at any time.
        self._present: dict[str, LocalImage] = {}
        self.on_pulled: Callable[[ImagePulled], None] = lambda _: None

    def forget(self, launch: Launch) -> bool:
        """Whether it is here must be asked again. True when it was believed to be."""
        return self._present.pop(pinned(launch.image, launch.image_digest), None) is not None

    def forget_all(self) -> None:
        self._present.clear()

    async def name_of(self, launch: Launch) -> str:
        """What a container of it is created from: the name that the engine has it under."""
        reference = pinned(launch.image, launch.image_digest)
        here = await self._find(reference) if digest_in(reference) else None
        return reference if here is None else here.name

    async def ensure(self, launch: Launch) -> str:
        """The launch's image is here, pulled if its policy says so. Returns its digest, empty when no
        registry has given it one: another than the launch's where that is not to be had any more. Raises
        DriverFailed. Cancelling ends the pull."""
        try:
            return await self._ensure_permitted(launch)
        except DriverFailed as failure:
            # Of an image that names a digest itself no other is wanted.
            if failure.code != MISSING or not launch.image_digest or digest_in(launch.image):
                raise
            return await self._instead(launch, failure)

    async def _instead(self, launch: Launch, failure: DriverFailed) -> str:
        """What the tag means by now: to its registry, and where that has no such tag, to this node."""
        for policy in _INSTEAD[launch.docker.pull]:
            try:
                digest = await self._ensure_permitted(_by_tag(launch, policy))
            except DriverFailed as other:
                if other.code != MISSING:
                    raise  # such as a registry that does not respond: perhaps it has it
            else:
                log.warning(
                    "docker_digest_gone image=%s digest=%s instead=%s",
                    launch.image, launch.image_digest, digest,
                )  # fmt: skip
                return digest
        raise failure

    async def _ensure_permitted(self, launch: Launch) -> str:
        """Call _ensure, after an application's job has proved that it may have the image."""
        image, policy = launch.image, launch.docker.pull
        digest = launch.image_digest or digest_in(image)
        # The state machine has already decided about the cluster's own images.
        if not launch.must_prove_access or self._source_of(image, digest):
            return await self._ensure(launch)
        reference = pinned(image, digest)
        record = _proof(launch.app, digest) if digest else _tag_record(launch.app, image)
        if digest or policy != "always":
            proved = await self._proved_digests(launch.app, record)
            for known in [digest] if digest and proved else proved:
                if await self._find(pinned(image, known)):
                    return known
        shown = await self._prove_access(launch, reference)
        # Other jobs run the node's tags, so a pull by digest neither creates nor moves one.
        await self._ensure(msgspec.structs.replace(launch, image_digest=shown))
        if found := await self._find(pinned(image, shown)):
            await self._tag(found.name, _proof(launch.app, shown))
            if not digest:
                await self._tag(found.name, record)
        return shown

    async def _proved_digests(self, app: str, name: str) -> list[str]:
        """Return the digests under which a registry has shown the named image to the application."""
        inspected = await self._engine.call(partial(image_store.inspect, reference=name))
        names = image_store.names_of(inspected or {})
        digests = (f"sha256:{one.rpartition(':')[2]}" for one in names)
        return [one for one in digests if is_digest(one) and _proof(app, one) in names]

    async def _prove_access(self, launch: Launch, reference: str) -> str:
        """Return the digest that the registry shows to the job's own login. Raises DriverFailed.

        A pull is no proof: the engine answers a pull by digest from its cache.
        """
        grant = (
            "an operator can allow the node's images and logins with "
            f"`cube app grant {launch.app} {NODE_IMAGES}`"
        )
        if launch.docker.pull == "never":
            raise DriverFailed(
                MISSING,
                f"application {launch.app} has not pulled {reference} on this node and docker.pull "
                f"is never; {grant}",
                transient=False,
            )
        try:
            shown = await self.digest_of(reference, launch.login, is_anonymous=not launch.login)
        except DriverFailed as failure:
            hint = "" if failure.transient else f"; {grant}"
            raise DriverFailed(
                failure.code,
                f"cannot pull {launch.image}: {failure.message}{hint}",
                transient=failure.transient,
            ) from None
        return digest_in(reference) or shown

    async def _ensure(self, launch: Launch) -> str:
        """As ensure(), with the launch's own digest."""
        image, policy = launch.image, launch.docker.pull
        if policy not in POLICIES:
            raise DriverFailed(
                "bad_option", f"docker.pull must be one of {', '.join(POLICIES)}", transient=False
            )
        digest = launch.image_digest or digest_in(image)
        reference = pinned(image, digest)
        source = self._source_of(image, digest)
        # A digest always means the same image: with one, "always" has nothing to ask the registry.
        takes_what_is_here = policy != "always" or bool(digest)
        if takes_what_is_here and (found := await self._find(reference)) is not None:
            return digest or found.digest
        if policy == "never":
            by_hand = pinned(source, digest) if source else reference
            raise DriverFailed(
                MISSING,
                f"image {reference} is not on this node and docker.pull is never; "
                f"run docker pull {by_hand} there, or set docker.pull to missing",
                transient=False,
            )
        if source and not self._registry.address():
            raise DriverFailed(
                "registry_off",
                f"cannot pull {image} from this cluster: [images] port is 0 in this node's configuration",
                transient=False,
            )
        async with self._pulls:
            # Others may have waited for the same one.
            if takes_what_is_here and (found := await self._find(reference)) is not None:
                return digest or found.digest
            pull = Pull(image, digest, launch.login, source)
            shared = await self._pull_shared(pull) if takes_what_is_here else ""
            digest = shared or await self._pull_and_tell(pull)
            _ = self._present.pop(reference, None)
            _ = await self._find(reference)  # which looks at what has come
        return digest

    async def digest_of(self, image: str, login: str, *, is_anonymous: bool = False) -> str:
        """See cube.ports.images.ImageStore. The engine asks: it has the proxies and certificates, and
        knows which registries need no TLS. With `is_anonymous`, the host's login is not used."""
        registry, _ = docker.auth.resolve_repository_name(
            docker.utils.parse_repository_tag(image)[0]
        )

        def ask(client: Client) -> str:
            response = client.get(
                f"{client.base_url}/v{client.api_version}/distribution/{quote(image)}/json",
                headers={} if is_anonymous else header_for(registry, login),
                timeout=(CONNECT_S, TAG_S),
            )
            if not response.ok:
                failure = pull_failed(image, _error_of(response.content))
                said = failure.message.removeprefix(f"cannot pull {image}: ")
                raise DriverFailed(failure.code, said, transient=failure.transient)
            return str(response.json()["Descriptor"]["digest"])

        return await self._engine.call(ask)

    def _source_of(self, image: str, digest: str) -> str:
        """The repository of this node's registry that has it; empty: the cluster has not."""
        repository = self._registry.repository_of(image, digest) if digest else ""
        return f"{self._registry.address()}/{repository}" if repository else ""

    async def _find(self, reference: str) -> LocalImage | None:
        """Whether it is here. A digest means the same image in every repository: what came from another
        one, or from this node's registry at another port, is here. Raises DriverFailed for one that begins
        where no container may."""
        known = self._present.get(reference) if digest_in(reference) else None
        if known is not None:
            return known

        def ask(client: Client) -> LocalImage | None:
            name, digest = reference, digest_in(reference)
            inspected = image_store.inspect(client, name)
            if inspected is None and digest:
                name = image_store.name_by_digest(client, digest)
                inspected = image_store.inspect(client, name) if name else None
            if inspected is None:
                return None
            check_paths((inspected.get("Config") or {}).get("WorkingDir") or "")
            return LocalImage(
                name, digest or _digest_among(inspected.get("RepoDigests") or (), name)
            )

        found = await self._engine.call(ask)
        if found is not None:
            if len(self._present) >= KNOWN_MAX:
                self._present.pop(next(iter(self._present)))
            self._present[reference] = found
        return found

    async def _pull_and_tell(self, pull: Pull) -> str:
        """As _pull; and whether the image got its name by that is known from what was here before."""
        wanted = canonical(pinned(pull.repository, pull.digest))
        ids, names = await self._engine.call(image_store.ids_by_name)
        try:
            pulled = await self._pull(pull)
        except DriverFailed as failure:
            if failure.code != "registry_unreachable":
                raise
            raise await self._unreachable(pull) from None
        with contextlib.suppress(DriverFailed):  # it stays, then, until somebody removes it
            _, names_now = await self._engine.call(image_store.ids_by_name)
            image_id = names_now.get(wanted)
            if image_id is not None and names.get(wanted) != image_id:
                self.on_pulled(ImagePulled(id=image_id, name=wanted, was_here=image_id in ids))
        return pulled

    async def _pull_shared(self, pull: Pull) -> str:
        """From this node's registry, though the image is a public one's; then it has the names that a pull
        of it would have given. Returns the digest; empty: its own registry has to be asked. One that needs
        a login is not shared, nor one whose registry this host has a login for."""
        share, address = self._registry.share, self._registry.address()
        if share is None or not address or pull.source or pull.login:
            return ""
        try:
            if await asyncio.to_thread(header_for, _repository(pull.repository)[0], ""):
                return ""
            found = await share(pull.image, pull.digest)
            if found is None:
                return ""
            repository, digest = found
            source = f"{address}/{repository}"
            await self._pull_and_tell(Pull(pull.image, digest, source=source))
            if not pull.digest:
                await self._tag(pinned(source, digest), pull.image)
        except DriverFailed as failure:
            log.info("docker_pull_not_shared image=%s cause=%r", pull.image, failure.message)
            return ""
        return digest

    async def _tag(self, name: str, image: str) -> None:
        """It is the one that `image` means here, which nothing was so far."""

        def tag(client: Client) -> str:
            repository, tag = docker.utils.parse_repository_tag(image)
            client.tag(name, repository, tag or "latest")
            inspected = image_store.inspect(client, name)
            return str(inspected["Id"]) if inspected else ""

        image_id = await self._engine.call(tag)
        self.on_pulled(ImagePulled(id=image_id, name=canonical(image), was_here=True))

    async def _unreachable(self, pull: Pull) -> DriverFailed:
        """Whose fault it is that the engine did not get through to this node's registry."""
        address = self._registry.address()
        told = f"cannot pull {pull.image} from this cluster"
        try:
            async with asyncio.timeout(CONNECT_S):
                _, writer = await asyncio.open_connection(*split_address(address))
        except OSError:  # TimeoutError is one
            return DriverFailed(
                "registry_unreachable",
                f"{told}: this node's registry at {address} is not responding",
                transient=True,
            )
        writer.close()
        return DriverFailed(
            "registry_unreachable",
            f"{told}: the Docker Engine at {self._engine.address} cannot reach this node's registry at "
            f"{address}, because it runs on another host or in a network of its own (rootless, virtual "
            "machine); run the agent where the engine runs, or use a registry that the engine can reach",
            transient=True,
        )

    async def _pull(self, pull: Pull) -> str:
        """Of what was pulled: the digest that was asked for, or the tag's."""
        digest = pull.digest
        log.info("docker_pull image=%s digest=%s source=%s", pull.image, digest, pull.source)
        channel: Channel[str] = Channel()
        await self._engine.spawn("pull", partial(_pull_blocking, self._engine, pull, channel))
        timeout_s = self._settings.pull_timeout_ms / 1000
        try:
            async with asyncio.timeout(timeout_s):
                async for batch in channel.batches():
                    digest = digest or batch[-1]
        except TimeoutError:
            raise DriverFailed(
                "pull_timeout",
                f"timed out after {timeout_s:g}s pulling {pull.image}",
                transient=True,
            ) from None
        finally:
            channel.close()  # the engine gives a pull up when its client is gone
        return digest


def _by_tag(launch: Launch, policy: str) -> Launch:
    """Return the launch without its pinned digest, and with another pull policy."""
    options = msgspec.structs.replace(launch.docker, pull=policy)
    return msgspec.structs.replace(launch, image_digest="", docker=options)


def _proof(app: str, digest: str) -> str:
    """Return the tag that records that the application may have the image with this digest."""
    return f"{PROOFS}/{app}:{digest.partition(':')[2]}"


def _tag_record(app: str, image: str) -> str:
    """Return the tag that records which image this name last meant to the application."""
    return f"{PROOFS}/{app}:tag-{hashlib.sha256(canonical(image).encode()).hexdigest()}"


def _digest_among(repo_digests: Iterable[str], reference: str) -> str:
    """What the reference's own repository calls it."""
    repository = _repository(reference.partition("@")[0])
    mine = [
        digest
        for name, _, digest in (one.partition("@") for one in sorted(repo_digests))
        if is_digest(digest) and _repository(name) == repository
    ]
    return mine[0] if mine else ""


def _repository(name: str) -> tuple[str, str]:
    """Registry and path, the same for all ways to write it, and for what came through a node's registry."""
    name = _SHARED.sub("", name)
    registry, path = docker.auth.resolve_repository_name(docker.utils.parse_repository_tag(name)[0])
    return registry, path.removeprefix("library/") if registry == docker.auth.INDEX_NAME else path


def _pull_blocking(engine: Engine, pull: Pull, channel: Channel[str]) -> None:
    """On a thread: puts the image's digest into the channel and finishes it, with a DriverFailed when
    the image is not here."""
    failure: DriverFailed | None = pull.failed("the connection was lost")  # should a bug end it
    try:
        with _request(engine.client(), pull) as response:
            channel.attach(response)
            if not response.ok:
                failure = pull.failed(_error_of(response.content))
            else:
                failure = _read_progress(response, pull, channel)
    except DriverFailed as error:
        failure = error
    except WEATHER as error:
        failure = engine_down(
            f"lost the connection to the Docker Engine while pulling {pull.image}: {error}"
        )
    finally:
        channel.finish(failure)


def _request(client: Client, pull: Pull) -> requests.Response:
    """Not the SDK's pull(): that one waits for ever when the engine hangs. No login is shown to our own
    registry: whoever is on this host may read it."""
    repository, tag = docker.utils.parse_repository_tag(pull.repository)
    registry, _ = docker.auth.resolve_repository_name(repository)
    return client.post(
        f"{client.base_url}/v{client.api_version}/images/create",
        params={"fromImage": repository, "tag": pull.digest or tag or "latest"},
        headers={} if pull.source else header_for(registry, pull.login),
        stream=True,
        timeout=(CONNECT_S, PULL_SILENCE_S),
    )


def _read_progress(
    response: requests.Response, pull: Pull, channel: Channel[str]
) -> DriverFailed | None:
    """To its end: an error may come after the good status, as a line like any other."""
    for line in response.iter_lines(chunk_size=None):  # type: ignore[call-overload]  # as it comes
        if b'"error"' in line:
            return pull.failed(_error_of(line))
        if DIGEST_LINE in line:
            digest = line.partition(DIGEST_LINE)[2].partition(b'"')[0].decode(errors="replace")
            if is_digest(digest):
                channel.put(digest, len(digest))
    return None


def _error_of(body: bytes) -> str:
    try:
        said = json.loads(body)
    except ValueError:
        return body.decode(errors="replace")
    if isinstance(said, dict):
        return str(said.get("error") or said.get("message") or said)
    return str(said)
