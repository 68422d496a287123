"""The distribution API's routes, for the API port and for the loopback port.

Both ports require a login. The `{name}` in a path may contain slashes.
"""

from cube.api.call import Answer, Kind, Route
from cube.api.limits.shares import Lane
from cube.api.registry import blobs, manifests, push
from cube.api.registry_errors import ROOT
from cube.api.security.auth import Role

_MANIFEST = "/v2/{name}/manifests/{reference}"
_BLOB = "/v2/{name}/blobs/{digest}"
_UPLOADS = "/v2/{name}/blobs/uploads/"
_UPLOAD = "/v2/{name}/blobs/uploads/{upload}"


def _route(method: str, path: str, role: Role, answer: Answer, lane: Lane = Lane.REQUESTS) -> Route:
    """Return a registry route, which ignores unknown parameters as the specification requires."""
    kind = Kind.READ if role is Role.VIEWER else Kind.WRITE
    return Route(method, path, role, kind, answer, lane=lane, any_query=True)


_READ = Role.VIEWER
_WRITE = Role.DEPLOYER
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
