"""The `cube ui` command, which opens the dashboard in a browser and signs the user in."""

import json
import os
import secrets
import shlex
import shutil
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import click

from cube.cli.context import Settings, command
from cube.cli.exits import clean
from cube.cli.output import note, out
from cube.client.client import Client
from cube.client.dashboard_port import DashboardPort
from cube.client.dashboard_site import node_behind
from cube.client.transport import Address
from cube.local_users import is_own
from cube.model.parsing.addresses import is_loopback, join_address
from cube.model.views.access import SignInCode

# name of the URL fragment that carries the sign-in code; the dashboard's lib/signincode.js reads it
FRAGMENT = "sign-in"


@command("ui")
@click.option(
    "--print", "is_printed", is_flag=True, help="Print the URL instead of opening a browser."
)
def ui(settings: Settings, is_printed: bool) -> None:
    """Open the dashboard and sign in.

    The dashboard opens in your browser. If there is none, a one-time sign-in URL is printed
    instead. The cluster's dashboard_site is used if it is reachable from this machine. Otherwise,
    after `cube login ssh://…`, the dashboard works for as long as this command runs.
    """
    client = settings.client
    code = _sign_in_code(settings, client)
    if code.site and _leads_to_cluster(client, code.site):
        _show(settings, None, code, is_printed=is_printed)
        return
    address = client.address  # the agent that issued the code
    if not address.ssh:
        _show(settings, address, code, is_printed=is_printed)
        return
    with DashboardPort(client.addresses, _ErrorNotes()) as port:
        server = threading.Thread(target=port.serve_forever, daemon=True)
        server.start()
        try:
            settings.remember()
            _show(settings, Address("https", "127.0.0.1", port.port), code, is_printed=is_printed)
            sys.stdout.flush()
            note(f"forwarding the dashboard through {address}; press Ctrl-C to stop")
            server.join()
        finally:
            port.shutdown()


def _leads_to_cluster(client: Client, site: str) -> bool:
    """Return True if the site works from here. A restored cluster's name may point to the original."""
    node_id = node_behind(site)
    if node_id and any(node.id == node_id and node.status == "ready" for node in client.nodes()):
        return True
    note(
        f"https://{site} does not point to this cluster or has no trusted certificate; using a "
        "node's address"
    )
    return False


class _ErrorNotes:
    """A callback that prints each error once, although the dashboard keeps retrying."""

    def __init__(self) -> None:
        self._last = ""

    def __call__(self, error: str) -> None:
        if error != self._last:
            self._last = error
            note(clean(f"cannot reach the cluster: {error}"))


def _show(
    settings: Settings, address: Address | None, code: SignInCode, *, is_printed: bool
) -> None:
    """Open the dashboard at `address` or at its site in a browser, or else print its URL."""
    page = f"{address}/ui/" if address else f"https://{code.site}/ui/"
    url = f"{page}#{FRAGMENT}={code.code}" if code.code else page
    if settings.output == "json":
        out(json.dumps({"url": url, "expires_in": code.expires_in if code.code else None}))
        return
    if address and address.scheme == "https" and (ca_file := settings.credentials.ca_file):
        note(
            "the browser will warn about an unknown certificate unless it trusts the "
            f"cluster's CA, {ca_file}"
        )
    if not is_printed and sys.stdout.isatty():
        program = find_browser(os.environ)
        if program is not None:
            note("opening the dashboard")
            if open_browser(program, url):
                note(f"opened {page} in your browser")
                return
            note("could not open a browser; open this URL:")
    out(url)
    if code.code:
        note(f"the link works only once and expires in {code.expires_in / 60:.0f} minutes")
    if address and is_loopback(address.host) and (host := _ssh_server_address()):
        local_address = join_address(address.host, address.port)
        note(
            "the dashboard is reachable only from this host; to open it on your own machine, "
            "first run this there:"
        )
        note(f"  ssh -L {address.port}:{local_address} {host}")


def _sign_in_code(settings: Settings, client: Client) -> SignInCode:
    """Request a sign-in code, or return an empty one if the user has no token.

    Without a code, the dashboard prompts for a token if the cluster requires authentication.
    """
    if not settings.credentials.token:
        _ = client.is_alive()  # this call finds a responsive agent without requiring a token
        if client.scheme == "https":
            note("no API token found; the dashboard will ask for one")
        return SignInCode("", 0)
    return client.sign_in_code()


def _ssh_server_address() -> str:
    """Return the address at which the user reached this host over SSH.

    Return an empty string if this is not an SSH session.
    """
    parts = os.environ.get("SSH_CONNECTION", "").split()
    return parts[2] if len(parts) == 4 else ""


BROWSER_TIMEOUT_S = 20.0  # allows enough time for a browser to start
POLL_INTERVAL_S = 0.1


def find_browser(env: Mapping[str, str]) -> list[str] | None:
    """Return the command that opens a URL, or None if a browser would not be visible to the user."""
    for text in env.get("BROWSER", "").split(os.pathsep):
        parts = [word for word in shlex.split(text) if word != "%s"]
        if parts and shutil.which(parts[0]):
            return parts
    if "SSH_CONNECTION" in env:
        return None
    if sys.platform == "darwin":
        return ["open"]
    has_screen = bool(env.get("DISPLAY") or env.get("WAYLAND_DISPLAY"))
    names = ("xdg-open", "wslview") if has_screen else ("wslview",)
    return next(([name] for name in names if shutil.which(name)), None)


def open_browser(browser: Sequence[str], url: str) -> bool:
    """Open `url` in a browser, and return True if the browser requested the page.

    Any user of a host can read the arguments of all processes, and a browser keeps its first URL in
    its arguments while it runs. To keep `url` private, the browser is given a loopback URL that
    redirects to `url`.
    """
    with _Redirect(url) as redirect:
        threading.Thread(target=redirect.serve_forever, args=(0.05,), daemon=True).start()
        try:
            program = subprocess.Popen(
                [*browser, f"http://127.0.0.1:{redirect.server_address[1]}{redirect.path}"],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                start_new_session=True,
            )
            deadline = time.monotonic() + BROWSER_TIMEOUT_S
            while not redirect.was_passed.wait(POLL_INTERVAL_S):
                if program.poll() or time.monotonic() > deadline:
                    return False
            return True
        except OSError:
            return False
        finally:
            redirect.shutdown()


class _Redirect(ThreadingHTTPServer):
    """A loopback server that redirects to `url`. Its `path` is random so that other sites cannot
    guess it.
    """

    daemon_threads = True

    def __init__(self, url: str) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = url
        self.path = f"/{secrets.token_hex(8)}"
        self.was_passed = threading.Event()

    def verify_request(self, request: object, client_address: object) -> bool:
        """Accept connections only from processes of the current user."""
        assert isinstance(request, socket.socket)
        return is_own(request)


class _Handler(BaseHTTPRequestHandler):
    server: _Redirect

    def do_GET(self) -> None:
        if self.path != self.server.path:
            self.send_error(404)
            return
        self.send_response(302)
        self.send_header("Location", self.server.url)
        self.send_header("Cache-Control", "no-store")
        self.end_headers()
        self.wfile.flush()
        self.server.was_passed.set()

    def log_message(self, *_: object) -> None:
        """Suppress request logging."""
