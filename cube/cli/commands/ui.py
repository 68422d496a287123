"""`cube ui`: the dashboard in a browser, signed in."""

from __future__ import annotations

import json
import os
import secrets
import shlex
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import click

from cube.cli.context import Settings, command
from cube.cli.output import note, out
from cube.client.client import Client
from cube.client.errors import ApiProblem
from cube.client.registry_port import is_trusted
from cube.model.parsing.addresses import is_loopback, join_address
from cube.model.views.access import SignInCode

FRAGMENT = "sign-in"  # lib/arrival.js of the dashboard looks for it


@command("ui")
@click.option("--print", "is_printed", is_flag=True, help="Print the address, open nothing.")
def ui(settings: Settings, is_printed: bool) -> None:
    """Open the dashboard in a browser, signed in.

    Without a browser, print an address that signs in one browser, once.
    """
    client = settings.client
    code = _code(settings, client)
    address = client.address  # of the agent that has answered: no other knows the code
    page = f"{address}/ui/"
    url = f"{page}#{FRAGMENT}={code.code}" if code.code else page
    if settings.output == "json":
        out(json.dumps({"url": url, "expires_in": code.expires_in if code.code else None}))
        return
    if address.scheme == "https" and (ca_file := settings.credentials.ca_file):
        note(
            f"the browser warns of an unknown certificate unless it trusts the cluster's CA, {ca_file}"
        )
    if not is_printed and sys.stdout.isatty():
        program = find_browser(os.environ)
        if program is not None:
            note("opening the dashboard")
            if open_browser(program, url):
                note(f"the browser has it: {page}")
                return
            note("no browser came; open this address:")
    out(url)
    if code.code:
        note(f"it signs in one browser, within {code.expires_in / 60:.0f} minutes")
    if is_loopback(address.host) and (host := _reached_by_ssh()):
        here = join_address(address.host, address.port)
        note("only this host reaches it; to open it on your own machine, run there first:")
        note(f"  ssh -L {address.port}:{here} {host}")


def _code(settings: Settings, client: Client) -> SignInCode:
    """Empty where there is none to be had: the page then asks for a token, if the cluster wants one."""
    none = SignInCode("", 0)
    if not settings.credentials.token:
        _ = client.is_alive()  # finds an agent that responds, and answers everybody
        if client.scheme == "https":
            note("no API token here; the dashboard asks for one")
        return none
    try:
        return client.sign_in_code()
    except ApiProblem as problem:
        if problem.status != 404:
            raise
        note("this agent is of an older release; the dashboard asks for a token")
        return none


def _reached_by_ssh() -> str:
    """This host as its user has called it, by address; empty: not over ssh."""
    words = os.environ.get("SSH_CONNECTION", "").split()
    return words[2] if len(words) == 4 else ""


WAIT_S = 20.0  # for a browser that has to start first
LOOK_S = 0.1


def find_browser(env: Mapping[str, str]) -> list[str] | None:
    """The command that opens an address. None: nobody would see it, as over ssh."""
    for text in env.get("BROWSER", "").split(os.pathsep):
        words = [word for word in shlex.split(text) if word != "%s"]
        if words and shutil.which(words[0]):
            return words
    if "SSH_CONNECTION" in env:
        return None
    if sys.platform == "darwin":
        return ["open"]
    has_screen = bool(env.get("DISPLAY") or env.get("WAYLAND_DISPLAY"))
    names = ("xdg-open", "wslview") if has_screen else ("wslview",)
    return next(([name] for name in names if shutil.which(name)), None)


def open_browser(browser: Sequence[str], url: str) -> bool:
    """The browser is at `url`; False: none came.

    Every account of a host can read the arguments of all programs, and a browser keeps its first address
    among them for as long as it runs. So it is given another one, on loopback, which sends it on.
    """
    with _Redirect(url) as redirect:
        threading.Thread(target=redirect.serve_forever, args=(0.05,), daemon=True).start()
        try:
            program = subprocess.Popen(
                [*browser, f"http://127.0.0.1:{redirect.server_address[1]}{redirect.path}"],
                stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL,
                start_new_session=True,
            )  # fmt: skip
            deadline = time.monotonic() + WAIT_S
            while not redirect.was_passed.wait(LOOK_S):
                if program.poll() or time.monotonic() > deadline:
                    return False
            return True
        except OSError:
            return False
        finally:
            redirect.shutdown()


class _Redirect(ThreadingHTTPServer):
    """`path`: a page of another site cannot guess it."""

    daemon_threads = True

    def __init__(self, url: str) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = url
        self.path = f"/{secrets.token_hex(8)}"
        self.was_passed = threading.Event()

    def verify_request(self, request: object, client_address: object) -> bool:
        """Only a program of this user is sent on."""
        assert isinstance(client_address, tuple)
        return is_trusted(int(client_address[1]), int(self.server_address[1]))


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
        """Nothing."""
