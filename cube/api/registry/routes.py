"""The routes of the distribution API, in two tables: on the API's port, and on this host's loopback, where
engines read without a login.

In a path, `{name}` has slashes.

On loopback `GET /v2/` asks for a Bearer token although reading needs none. From this one answer an engine
decides whether it ever sends a login: after a 200 it could not push, and if asked for Basic it would
refuse to pull without one. The token that it then fetches is the user's own, or the word `anonymous`.
"""

from __future__ import annotations

import msgspec
from aiohttp import web

from cube.api.call import Answer, Call, Kind, Route
from cube.api.limits.shares import Lane
from cube.api.registry import blobs, manifests, push
from cube.api.registry_errors import ANONYMOUS, ROOT
from cube.api.security.auth import Role, authorization_of, identify

TOKEN_S = 300  # an engine asks again after that, in one push
_MANIFEST = "/v2/{name}/manifests/{reference}"
_BLOB = "/v2/{name}/blobs/{digest}"
_UPLOADS = "/v2/{name}/blobs/uploads/"
_UPLOAD = "/v2/{name}/blobs/uploads/{upload}"


def _route(method: str, path: str, role: Role, answer: Answer, lane: Lane = Lane.REQUESTS) -> Route:
    """Parameters that the specification does not have are passed over, as it wants."""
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
    """GET /v2/token, on loopback: for an API token itself, for nobody one that opens what needs none. See
    registry_errors.IS_LOCAL."""
    shown = authorization_of(call.request)
    token = ANONYMOUS
    if shown is not None and call.api.access.tokens:
        identify(shown, None, call.api.cluster.state().trust, call.api.now_ms())
        token = shown.partition(" ")[2].strip()
    return call.json({"token": token, "access_token": token, "expires_in": TOKEN_S})


def _local(route: Route) -> Route:
    is_free = route.role is Role.VIEWER and route.path != ROOT
    return msgspec.structs.replace(route, role=Role.OPEN) if is_free else route


# Asked for its version it wants a login, or engines would send none when they push.
LOCAL_ROUTES = (
    Route("GET", f"{ROOT}token", Role.OPEN, Kind.PLAIN, give_token, any_query=True),
    *map(_local, REGISTRY_ROUTES),
)
