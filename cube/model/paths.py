"""Default locations of files on a host, shared by the agent and its local clients."""

from collections.abc import Mapping

CA_FILE = "ca.crt"  # in the data directory; the CA certificate that verifies the cluster's nodes
NODE_CERTIFICATE_FILE, NODE_KEY_FILE = "node.crt", "node.key"  # this node's certificate and key
NODE_RECORD_FILE = "node.json"  # records this node's identity and the cluster it belongs to
LOCK_FILE = "lock"  # locked by the running agent
OPERATOR_TOKEN_FILE = "operator-token"  # exists only on the node that created the cluster
# this directory exists if the host was booted with systemd; see sd_booted(3)
SYSTEMD_BOOTED_DIR = "/run/systemd/system"


def default_data_dir(env: Mapping[str, str], *, is_root: bool) -> str:
    """Return the agent's default data directory.

    The CLI also looks in this directory when it runs as the same user as the agent.
    """
    if is_root:
        return "/var/lib/cube"
    if env.get("XDG_DATA_HOME"):
        return f"{env['XDG_DATA_HOME'].rstrip('/')}/cube"
    return f"{env.get('HOME', '.').rstrip('/')}/.local/share/cube"
