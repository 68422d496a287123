"""Ask Docker Hub for a tag's digest, without using up a pull.

The engine's own lookup downloads the manifest, which Docker Hub counts as a pull. It does not count a
HEAD request. See https://docs.docker.com/docker-hub/usage/pulls/.
"""

from collections.abc import Mapping

import docker.auth
import docker.utils
import requests

from cube.drivers.docker.labels import Raw
from cube.model.images.manifests import DOCKER_IMAGE, DOCKER_INDEX, OCI_IMAGE, OCI_INDEX
from cube.model.images.references import digest_in, is_digest

TOKENS = "https://auth.docker.io/token"
REGISTRY = "https://registry-1.docker.io"
TIMEOUT_S = 2.0  # for each of two requests, so that there is time left to ask the engine
_ACCEPTED = f"{OCI_INDEX}, {DOCKER_INDEX}, {OCI_IMAGE}, {DOCKER_IMAGE}"


def is_direct(info: Raw) -> bool:
    """Return True if an engine with this /info reaches Docker Hub without a proxy or a mirror."""
    return not (info.get("HttpsProxy") or (info.get("RegistryConfig") or {}).get("Mirrors"))


def current_digest(image: str, credentials: Mapping[str, str]) -> str:
    """Return the digest of an image on Docker Hub, or "" after any failure. This function blocks."""
    name, tag = docker.utils.parse_repository_tag(image.partition("@")[0])
    path = docker.auth.resolve_repository_name(name)[1]
    path = path if "/" in path else f"library/{path}"
    login = {key.lower(): value for key, value in credentials.items()}  # helpers use capitals
    auth = (login["username"], login["password"]) if login.get("password") else None
    query = {"service": "registry.docker.io", "scope": f"repository:{path}:pull"}
    manifest = f"{REGISTRY}/v2/{path}/manifests/{digest_in(image) or tag or 'latest'}"
    try:
        with requests.Session() as session:
            session.trust_env = False  # a .netrc would lend the host's login to any job
            granted = session.get(TOKENS, params=query, auth=auth, timeout=TIMEOUT_S).json()
            headers = {"Authorization": f"Bearer {granted['token']}", "Accept": _ACCEPTED}
            answer = session.head(manifest, headers=headers, timeout=TIMEOUT_S)
    except requests.RequestException, LookupError, TypeError, ValueError:
        return ""
    digest = answer.headers.get("Docker-Content-Digest", "")
    return digest if answer.status_code == requests.codes.ok and is_digest(digest) else ""
