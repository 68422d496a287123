"""Convert a service's `build` section to `docker build` arguments, which the CLI runs.

Sources: docker/compose, the build section of the specification, and docker build --help.
"""

import posixpath
import re
from collections.abc import Mapping, Sequence

import msgspec

from cube.compose.preparation import Build
from cube.compose.section import ComposeSection, Reading, as_text
from cube.model.images.repository import is_repository
from cube.model.parsing.tree_reader import kind, shown

_SERVICE = "service:"  # prefix in additional_contexts for an image that another service builds
_REMOTE = re.compile(rf"(https?|git|ssh|oci-layout|docker-image)://|git@|github\.com/|{_SERVICE}")
_GIT = re.compile(r"https?://.*\.git(#|$)|git://|git@|github\.com/")
_LOCAL_CACHES = (["type=local"], ["type=inline"])
_NEEDS_BUILDKIT = frozenset(
    {
        "additional_contexts",
        "entitlements",
        "no_cache_filter",
        "provenance",
        "sbom",
        "secrets",
        "ssh",
    }
)


def default_image_name(project: str, service: str) -> str:
    """Return the image name that Docker Compose uses for a built service without `image`."""
    name = f"{project}-{service}".lower()
    return (
        name if is_repository(name) else f"{project}-{re.sub('[^a-z0-9]+', '-', name).strip('-')}"
    )


def is_remote(path: str) -> bool:
    """Return True if the build context is not a local directory."""
    return _REMOTE.match(path) is not None


def read_build(
    service: ComposeSection, name: str, image: str, secrets: Mapping[str, object]
) -> Build:
    """Read a service's `build` section. `secrets` holds the top-level secrets by name."""
    value = service.raw("build")
    tree = {"context": value} if isinstance(value, str) else value
    section = ComposeSection(service.reading, service.at("build"), "build", tree)
    context = section.text("context") or "."
    flags = _flags(section, context)
    variables = dict[str, str]()
    # As in Docker Compose, the service's `platform` is the one that runs, so no other is built.
    platform = service.text("platform")
    platforms = section.words("platforms") or ()
    if platform and platform != "linux":
        platforms = [platform]
    flags += _secrets(section, secrets, variables)
    buildkit = [key for key in sorted(_NEEDS_BUILDKIT) if section.raw(key)]
    if "--cache-to" in flags:
        buildkit.append("cache_to")
    # the classic builder would clone the repository with the user's credentials
    if _GIT.match(context):
        buildkit.append("context")
    return Build(
        services=(name,),
        images=(image,),
        context=context,
        flags=tuple(flags),
        dockerfile=section.text("dockerfile_inline") or "",
        tags=tuple(section.words("tags") or ()),
        contexts=tuple(_pairs(section, "additional_contexts")),
        buildkit=tuple(map(section.at, buildkit)),
        variables=tuple(variables.items()),
        is_named=service.has("image"),
        platforms=tuple(platforms),
    )


def _flags(section: ComposeSection, context: str) -> list[str]:
    flags: list[str] = []
    file = section.text("dockerfile")
    if file and section.has("dockerfile_inline"):
        section.error("dockerfile_inline", "conflicts with dockerfile", "remove one of them")
    elif file:
        flags += ["--file", file if is_remote(context) else posixpath.join(context, file)]
    flags += _build_args(section)
    for name, value in (section.pairs("labels") or {}).items():
        flags += ["--label", f"{name}={value or ''}"]
    for entry in section.extra_hosts():
        flags += ["--add-host", entry]
    for key in ("target", "network", "provenance", "sbom"):
        if (text := section.text(key)) is not None:
            flags += [f"--{key}", text]
    if (size := section.size_bytes("shm_size")) is not None:
        flags += ["--shm-size", str(size)]
    for key, flag in (("no_cache", "--no-cache"), ("pull", "--pull")):
        if section.flag(key):
            flags.append(flag)
    for key, flag in (
        ("cache_from", "--cache-from"),
        ("entitlements", "--allow"),
        ("no_cache_filter", "--no-cache-filter"),
    ):
        for entry in section.words(key) or ():
            flags += [flag, entry]
    flags += _cache_exports(section)
    for name, value in _pairs(section, "ssh"):
        flags += ["--ssh", f"{name}={value}" if value else name]
    return flags + _ulimits(section)


def _cache_exports(section: ComposeSection) -> list[str]:
    """Return the --cache-to flags for local build caches, and warn about all other caches.

    A remote cache would let the compose file's author push to a registry with the user's
    credentials.
    """
    flags = []
    for entry in section.words("cache_to") or ():
        if _is_local_cache(entry):
            flags += ["--cache-to", entry]
        else:
            section.reading.note(
                section.at("cache_to"),
                "a remote cache is ignored, because it would be pushed with your registry "
                "credentials; use type=local or type=inline",
            )
    return flags


def _is_local_cache(entry: str) -> bool:
    # Docker parses the entry as CSV, in which quotes and line breaks could hide or add a type.
    if any(sign in entry for sign in '"\r\n'):
        return False
    fields = entry.split(",")
    types = [field for field in fields if field.partition("=")[0].strip().lower() == "type"]
    return types in _LOCAL_CACHES


def _build_args(section: ComposeSection) -> list[str]:
    """Return the --build-arg flags.

    An argument without a value is looked up in the environment, and is omitted if the variable is
    unset.
    """
    flags = []
    variables = section.reading.inputs.variables or {}
    for name, value in (section.pairs("args") or {}).items():
        text = variables.get(name) if value is None else value
        if value is None:
            section.reading.uses.passed(name, text)
        if text is not None:
            flags += ["--build-arg", f"{name}={text}"]
    return flags


def _pairs(section: ComposeSection, key: str) -> list[tuple[str, str]]:
    if isinstance(text := section.raw(key), str):  # the short form, as in `ssh: default`
        return [(text, "")]
    return [(name, value or "") for name, value in (section.pairs(key) or {}).items()]


def _ulimits(section: ComposeSection) -> list[str]:
    flags = []
    for path, name, value in section.named("ulimits"):
        if isinstance(value, dict):
            inner = ComposeSection(section.reading, path, "ulimits", value)
            soft, hard = inner.whole("soft"), inner.whole("hard")
            flags += ["--ulimit", f"{name}={soft if soft is not None else hard}:{hard or soft}"]
        elif (text := as_text(value)) is not None:
            flags += ["--ulimit", f"{name}={text}"]
        else:
            section.reading.errors.add(path, f"must be a number, not {kind(value)}")
    return flags


def _secrets(
    section: ComposeSection, known: Mapping[str, object], variables: dict[str, str]
) -> list[str]:
    flags = []
    for path, item in section.items("secrets"):
        inner = item if isinstance(item, dict) else {"source": item}
        source = str(inner.get("source"))
        name = str(inner.get("target") or source)
        secret = known.get(source)
        if not isinstance(secret, dict):
            hint = f"define it at the top level: secrets: {{ {source[:40]}: {{ file: … }} }}"
            section.reading.errors.add(path, f"secret {shown(source)} is not defined", hint)
        elif isinstance(file := secret.get("file"), str):
            flags += ["--secret", f"id={name},src={file}"]
        elif isinstance(variable := secret.get("environment"), str):
            value = (section.reading.inputs.variables or {}).get(variable)
            if value is None:
                section.reading.errors.add(path, f"the variable {shown(variable)} is not set")
            # Add a prefix to the variable's name. Otherwise, a variable such as PATH or LD_PRELOAD
            # could control which programs and libraries docker runs.
            env_name = f"CUBE_SECRET_{variable}"
            variables[env_name] = value or ""
            flags += ["--secret", f"id={name},env={env_name}"]
        else:
            hint = "define the secret with file or environment"
            section.reading.errors.add(
                path, "builds cannot use secrets that are stored in the cluster", hint
            )
    return flags


def order_builds(reading: Reading, builds: Sequence[Build]) -> tuple[Build, ...]:
    """Deduplicate the builds that services share, and sort all builds in dependency order."""
    joined: dict[object, Build] = {}
    for build in builds:
        key = msgspec.structs.replace(build, services=(), images=(), buildkit=(), is_named=False)
        other = joined.get(key)
        if other is not None:
            build = msgspec.structs.replace(
                other,
                services=(*other.services, *build.services),
                images=tuple(dict.fromkeys((*other.images, *build.images))),
                is_named=other.is_named and build.is_named,
            )
        joined[key] = build
    remaining = list(joined.values())
    images = {service: build.images[0] for build in remaining for service in build.services}
    ordered: list[Build] = []
    while remaining:
        waiting = {service for build in remaining for service in build.services}
        ready = [build for build in remaining if not waiting.intersection(_bases(build))]
        if not ready:
            at = f"services.{remaining[0].services[0]}.build.additional_contexts"
            reading.errors.add(
                at, "circular dependency: the services use each other as build contexts"
            )
            return ()
        # Services that share a build can make depends_on circular, so it is only a preference.
        ready = [build for build in ready if not waiting & _dependencies(reading, build)] or ready
        remaining = [build for build in remaining if build not in ready]
        ordered += [_resolved(reading, build, images) for build in ready]
    return tuple(ordered)


def _dependencies(reading: Reading, build: Build) -> set[str]:
    """Return the other services that the build's services depend on, directly or indirectly."""
    found = set[str]()
    pending = list(build.services)
    while pending:
        new = reading.dependencies.get(pending.pop(), set()) - found
        found |= new
        pending += new
    return found - set(build.services)


def _bases(build: Build) -> list[str]:
    return [
        value.removeprefix(_SERVICE) for _, value in build.contexts if value.startswith(_SERVICE)
    ]


def _resolved(reading: Reading, build: Build, images: Mapping[str, str]) -> Build:
    flags = list(build.flags)
    for name, value in build.contexts:
        if value.startswith(_SERVICE):
            base = value.removeprefix(_SERVICE)
            if base not in images:
                at = f"services.{build.services[0]}.build.additional_contexts.{name}"
                reading.errors.add(at, f"{shown(base)} is not a service with `build`")
            value = f"docker-image://{images.get(base, '')}"
        flags += ["--build-context", f"{name}={value}"]
    return msgspec.structs.replace(build, flags=tuple(flags), contexts=())
