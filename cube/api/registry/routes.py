"""The distribution API's routes, for the API port and for the loopback port.

Engines pull from the loopback port without a login. The `{name}` in a path may contain slashes.

On loopback, `GET /v2/` asks for a Bearer token even though reading does not require one. An engine
decides from this single response whether it will ever send credentials. After a 200, the engine
could not push. After a Basic challenge, it would not pull without a login. The Bearer token that
the engine fetches is the user's own API token, or the string `anonymous`.
"""

from __future__ import annotations

import msgspec
from aiohttp import web

from cube.api.call import Answer, Call, Kind, Route
from cube.api.limits.shares import Lane
from cube.api.registry import blobs, manifests, push
from cube.api.registry_errors import ANONYMOUS, ROOT
from cube.api.security.auth import Role, authorization_of, identify

TOKEN_LIFETIME_S = 300  # an engine renews its token after this time, even during a push
_MANIFEST = "/v2/{name}/manifests/{reference}"
_BLOB = "/v2/{name}/blobs/{digest}"
_UPLOADS = "/v2/{name}/blobs/uploads/"
_UPLOAD = "/v2/{name}/blobs/uploads/{upload}"


def _route(method: str, path: str, role: Role, answer: Answer, lane: Lane = Lane.REQUESTS) -> Route:
    """Return a registry route, which ignores unknown parameters as the specification requires."""
    kind = Kind.READ if role is Role.VIEWER else Kind.WRITE
    return Route(method, path, role, kind, answer, lane=lane, any_query=True)


_READ, _WRITE = Role.VIEWER, Role.DEPLOYER
REGISTRY_ROUTES = (
    _route("GET", ROOT, _READ, manifests.answer_version),
    _route("GET", "/v2/_catalog", _READ, manifests.list_repositories),
    _route("GET", "/v2/{name}/tags/list", _READ, manifests.list_tags),
    _route("GET", "/v2/{name}/referrers/{digest}", _READ, manifests.list_referrers),
    _route("GET", _MANIFEST, _READ, manifests.show_manifest),
    _route("HEAD", _MANIFEST, _READ, manifests.show_manifest),
    _route("PUT", _MANIFEST, _WRITE, push.put_manifest, Lane.IMAGES),
    _route("DELETE", _MANIFEST, _WRITE, push.delete_manifest),
    _route("GET", _BLOB, _READ, blobs.show_blob, Lane.IMAGES),
    _route("HEAD", _BLOB, _READ, blobs.show_blob),
    _route("DELETE", _BLOB, _WRITE, blobs.delete_blob),
    _route("POST", _UPLOADS, _WRITE, blobs.begin_upload, Lane.IMAGES),
    _route("GET", _UPLOAD, _WRITE, blobs.show_upload),
    _route("PATCH", _UPLOAD, _WRITE, blobs.continue_upload, Lane.IMAGES),
    _route("PUT", _UPLOAD, _WRITE, blobs.finish_upload, Lane.IMAGES),
    _route("DELETE", _UPLOAD, _WRITE, blobs.cancel_upload),
)


async def give_token(call: Call) -> web.StreamResponse:
    """Return the caller's API token, or an anonymous token if the caller has not logged in.

    This route (GET /v2/token) exists only on loopback. See registry_errors.IS_LOCAL.
    """
    authorization = authorization_of(call.request)
    token = ANONYMOUS
    if authorization is not None and call.api.access.tokens:
        identify(authorization, None, call.api.cluster.state().trust, call.api.now_ms())
        token = authorization.partition(" ")[2].strip()
    return call.json({"token": token, "access_token": token, "expires_in": TOKEN_LIFETIME_S})


def _local(route: Route) -> Route:
    is_free = route.role is Role.VIEWER and route.path != ROOT
    return msgspec.structs.replace(route, role=Role.OPEN) if is_free else route


# On loopback, `GET /v2/` still requires a login, or engines would not send credentials when they
# push.
LOCAL_ROUTES = (
    Route("GET", f"{ROOT}token", Role.OPEN, Kind.PLAIN, give_token, any_query=True),
    *map(_local, REGISTRY_ROUTES),
)
