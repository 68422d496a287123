"""Blocking functions that list and remove images, and find the containers that use them."""

from collections.abc import Collection, Mapping
from typing import Any
from urllib.parse import quote

import docker.errors
import requests

from cube.drivers.docker.engine.engine import CONNECT_S, Client
from cube.drivers.docker.engine.failures import explain, shorten
from cube.drivers.docker.labels import KEPT_PREFIX, LABEL_TASK_NAME, Raw
from cube.model.errors import DriverFailed
from cube.model.images.references import ImageSeen, canonical, digest_named, repository

USERS_MAX = 5  # maximum number of containers listed per image; a few examples are enough
REMOVE_TIMEOUT_S = (
    120.0  # removing gigabytes from a slow disk takes a minute, with no progress output
)
NOT_FOUND = 404
CONFLICT = 409


def images(client: Client, expected: Collection[str] = ()) -> list[ImageSeen]:
    """Return all images on the engine. See cube.ports.images.ImageStore."""
    users: dict[str, list[str]] = {}
    for container in client.containers(all=True):
        users.setdefault(str(container.get("ImageID", "")), []).append(_user(container))
    listed: list[Mapping[str, Any]] = client.images(all=True)
    # Engine 26 does not list an image if it had one of the layers already, compressed differently.
    unlisted = set(expected) - {entry["Id"] for entry in listed}
    listed += filter(None, (inspect(client, image_id) for image_id in unlisted))
    bases = {str(entry.get("ParentId") or "") for entry in listed}
    found_images = [
        ImageSeen(
            id=str(entry["Id"]),
            names=names_of(entry),
            size_bytes=max(0, int(entry.get("Size") or 0)),
            users=tuple(sorted(users.get(str(entry["Id"]), ()))[:USERS_MAX]),
            is_base=entry["Id"] in bases,
        )
        for entry in listed
    ]
    return sorted(found_images, key=lambda image: image.id)


def _user(container: Mapping[str, Any]) -> str:
    """Return a container's name for display, with its task if it is kept only for its logs."""
    names = container.get("Names") or [container["Id"][:12]]
    name = str(names[0]).lstrip("/")
    task = str((container.get("Labels") or {}).get(LABEL_TASK_NAME, ""))
    return f"{name} (output of {task})" if task and name.startswith(KEPT_PREFIX) else name


def ids_by_name(client: Client) -> tuple[set[str], dict[str, str]]:
    """Return all image ids, and a map from canonical names to ids."""
    listed: list[Mapping[str, Any]] = client.images(all=True)
    names = {canonical(name): str(image["Id"]) for image in listed for name in names_of(image)}
    return {str(image["Id"]) for image in listed}, names


def name_by_digest(client: Client, digest: str, *, id_is_digest: bool) -> str:
    """Return a name for the image with this digest, from any repository, or "" if there is none.

    `id_is_digest` holds in the containerd store, where an image may have lost its names.
    """
    listed: list[Mapping[str, Any]] = client.images()
    names = (name for image in listed for name in names_of(image) if digest_named(name) == digest)
    name = min(names, default="")
    return digest if not name and id_is_digest and inspect(client, digest) else name


def has_name(client: Client, name: str) -> bool:
    """Return True if an image was given this name, which is in the engine's short form."""
    return any(name in names_of(image) for image in client.images(filters={"reference": name}))


def names_of(image: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the names that an image was given, from the engine's list or inspect data.

    The containerd store lists a name with a digest among the tags. It also makes up a digest from
    each tag and the image's id, even for an image that no registry has ever had.
    """
    tags = image.get("RepoTags") or ()
    made_up = {f"{repository(canonical(tag))}@{image['Id']}" for tag in tags}
    digests = [name for name in image.get("RepoDigests") or () if "@" in name]
    names = [*tags, *(name for name in digests if canonical(name) not in made_up)]
    return tuple(str(name) for name in names if "<none>" not in name)


def remove_image(client: Client, image_id: str, names: Collection[str]) -> bool:
    """Remove an image one name at a time, without force. See cube.ports.images.ImageStore.

    Without force, the engine keeps an image that a container uses or that a user has tagged.
    However, the image's other names would already have been removed by then, so check first that
    the image is unused.
    """
    match = next((image for image in images(client, [image_id]) if image.id == image_id), None)
    if match is None:
        return False
    if match.users:
        raise DriverFailed("image_in_use", f"used by container {match.users[0]}", transient=True)
    if match.is_base:
        raise DriverFailed("image_in_use", "another image is based on it", transient=True)
    if extra_names := set(match.names) - set(names):
        raise DriverFailed("image_renamed", f"also tagged {min(extra_names)}", transient=True)
    for name in match.names:
        current = inspect(client, name)
        # removing the last tag also removes the digests
        if current is not None and current["Id"] == image_id:
            remove_reference(client, name)
    remaining = inspect(client, image_id)
    if remaining is not None and not names_of(remaining):
        remove_reference(client, image_id)
        remaining = inspect(client, image_id)
    if remaining is not None:
        raise DriverFailed("image_in_use", "another image needs it", transient=True)
    return True


def inspect(client: Client, reference: str) -> Mapping[str, Any] | None:
    try:
        inspected: Mapping[str, Any] = client.inspect_image(reference)  # type: ignore[no-untyped-call]
    except docker.errors.NotFound:
        return None
    return inspected


def with_image_labels_cleared(client: Client, config: Raw) -> Raw:
    """Override each of the image's labels with an empty value, since the engine cannot omit a label."""
    image: Raw = client.inspect_image(config["Image"])  # type: ignore[no-untyped-call]
    inherited = (image.get("Config") or {}).get("Labels") or {}
    return {**config, "Labels": {**dict.fromkeys(inherited, ""), **config["Labels"]}}


def remove_reference(client: Client, reference: str) -> None:
    """Remove an image reference, and the unnamed build steps that only this image needs.

    The SDK's method is not used because it applies the general call timeout.
    """
    response = client.delete(
        f"{client.base_url}/v{client.api_version}/images/{quote(reference, safe='')}",
        timeout=(CONNECT_S, REMOVE_TIMEOUT_S),
    )
    if response.status_code in (requests.codes.ok, NOT_FOUND):
        return
    try:
        text = shorten(str(response.json()["message"]))
    except ValueError, KeyError, TypeError:
        text = f"Docker Engine: HTTP status {response.status_code}"
    if response.status_code == CONFLICT:
        raise DriverFailed("image_in_use", text, transient=True)
    code, transient, _ = explain(text) or ("engine_error", True, "")
    raise DriverFailed(code, text, transient=transient)
