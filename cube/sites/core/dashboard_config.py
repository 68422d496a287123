"""Forward the requests for the dashboard's site to the agent of the proxy's own node."""

from collections.abc import Sequence

from cube.model.network.ingress import DASHBOARD_HEADER

# Every node's certificate has this name, and only nodes have certificates from the cluster's CA.
_AGENT_NAME = "localhost"


def agent_hop(cas: Sequence[str], dial_timeout: str) -> dict[str, object]:
    """Return the `reverse_proxy` options for an agent whose certificate is from one of these CAs.

    Connections are not reused, because the agent counts each against the last token that it saw.
    """
    pool = ["".join(line for line in pem.splitlines() if "-" not in line) for pem in cas]
    # Caddy would send the agent's address as the Host, which the page's Origin does not match.
    headers = {"Host": ["{http.request.hostport}"], DASHBOARD_HEADER: ["1"]}
    return {
        "headers": {"request": {"set": headers}},
        "transport": {
            "protocol": "http",
            "versions": ["1.1"],
            "dial_timeout": dial_timeout,
            "keep_alive": {"enabled": False},
            "tls": {"root_ca_pool": pool, "server_name": _AGENT_NAME},
        },
    }
