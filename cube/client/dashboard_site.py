"""Find out whether this machine reaches a cluster through the dashboard's site."""

import contextlib
import http.client

from cube.tls import client_context

TIMEOUT_S = 3.0


def node_behind(site: str) -> str:
    """Return the id of the node that answers at the site with a trusted certificate, or ""."""
    connection = http.client.HTTPSConnection(site, timeout=TIMEOUT_S, context=client_context(None))
    try:
        with contextlib.closing(connection):
            connection.request("GET", "/v1/livez")
            return connection.getresponse().headers.get("X-Cube-Node", "")
    except OSError, http.client.HTTPException:
        return ""
