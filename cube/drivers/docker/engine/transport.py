"""A Docker SDK client that reuses its connections and closes sockets that fail to connect.

When connect() fails on a Unix socket, the SDK leaves the socket to the garbage collector. During a
long engine outage, each ping would leak a file descriptor until the collector runs.
"""

import socket
from typing import Any

import docker
import docker.errors
from docker.transport import UnixHTTPAdapter
from docker.transport.unixconn import UnixHTTPConnection, UnixHTTPConnectionPool
from docker.utils import version_lt

# enough connections for every thread in the pool, so that no connection is discarded
CONNECTIONS_KEPT_MAX = 80
# the oldest API version that the SDK supports; used only to query the engine's version
ANY_VERSION = "1.24"
TESTED_VERSION = (
    "1.45"  # that of the newest engine in the tests; later ones remove and change fields
)


class _Connection(UnixHTTPConnection):
    def connect(self) -> None:
        connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        try:
            connection.settimeout(self.timeout)
            connection.connect(self.unix_socket)
        except BaseException:
            connection.close()
            raise
        self.sock = connection


class _Pool(UnixHTTPConnectionPool):
    def _new_conn(self) -> Any:
        return _Connection(self.base_url, self.socket_path, self.timeout)  # type: ignore[arg-type]


class _Adapter(UnixHTTPAdapter):
    def get_connection(self, url: Any, proxies: Any = None) -> Any:
        # The SDK keeps a pool for each URL, so most requests would open a new connection.
        url = "http+docker://localhost"
        with self.pools.lock:
            pool = self.pools.get(url)
            if pool is None:
                pool = _Pool(url, self.socket_path, self.timeout, maxsize=self.max_pool_size)
                self.pools[url] = pool
        return pool


def connect(socket_path: str, timeout_s: float) -> docker.APIClient:
    """Return a client that uses TESTED_VERSION, or else the nearest one that the engine has.

    This function blocks, and raises an exception if it cannot connect.
    """
    probe_client = _client(socket_path, ANY_VERSION, timeout_s)
    try:
        # Avoid /version, which makes the engine run other programs to get their versions.
        response = probe_client.get(f"{probe_client.base_url}/_ping", timeout=timeout_s)
        response.raise_for_status()
        version = response.headers.get("Api-Version", "")
        if version and version_lt(TESTED_VERSION, version):
            tested = f"{probe_client.base_url}/v{TESTED_VERSION}/_ping"
            if probe_client.get(tested, timeout=timeout_s).ok:
                version = TESTED_VERSION
            else:
                version = probe_client.version(api_version=False)["MinAPIVersion"]
    finally:
        probe_client.close()
    if not version:
        raise docker.errors.DockerException("the server at this address is not a Docker Engine")
    return _client(socket_path, version, timeout_s)


def _client(socket_path: str, version: str, timeout_s: float) -> docker.APIClient:
    url = f"http+unix://{socket_path}"
    client = docker.APIClient(url, version=version, timeout=timeout_s)  # type: ignore[arg-type]
    client.trust_env = False  # skip the needless proxy and netrc lookups on every request
    client.get_adapter(client.base_url).close()
    adapter = _Adapter(url, timeout_s, max_pool_size=CONNECTIONS_KEPT_MAX)  # type: ignore[arg-type]
    client.mount("http+docker://", adapter)
    return client
