"""Log in to a cluster through ssh, which also delivers the CA and, for root, a token."""

import contextlib
import os
import shlex
import socket
import tomllib
from collections.abc import Callable, Iterator, Sequence

import msgspec

from cube.cli.exits import FAILED, FORBIDDEN, CommandError
from cube.cli.new_context import check_context_name, merged_addresses, save_context, store
from cube.cli.output import note
from cube.client import ssh
from cube.client.client import Client
from cube.client.contexts import Context, Contexts
from cube.client.credentials import Credentials
from cube.client.errors import ApiProblem, NoAgent, SshFailed
from cube.client.introduction import introduce
from cube.client.ssh import API_DEFAULT, Destination
from cube.client.transport import parse_address
from cube.model.parsing.addresses import is_loopback, join_address
from cube.model.paths import CA_FILE, NODE_CERTIFICATE_FILE, NODE_KEY_FILE, default_data_dir

_SUDO = 'sudo=; [ "$(id -u)" = 0 ] || ! sudo -n true 2>/dev/null || sudo="sudo -n"\n'
_READ_CONFIG = "cat /etc/cube/cube.toml || sudo -n cat /etc/cube/cube.toml"
# Sets $data to the agent's data directory, or exits. The last place is that of an agent without root.
_FIND_DATA = f"""{_SUDO}
for data in "${{CUBE_DATA_DIR:-$configured}}" "$HOME/.local/share/cube" ""; do
  [ -n "$data" ] || exit 1
  $sudo test -r "$data/{CA_FILE}" && break
done
"""
_READ_CA = f'$sudo cat "$data/{CA_FILE}" && $sudo test -r "$data/{NODE_KEY_FILE}"'
# Only the node's own key is offered. The data directory's operator token may have been removed, and
# the account's context may belong to another cluster.
_CREATE_TOKEN = f"""
cube=$(sed -n 's/^ExecStart=\\(\\/[^ ]*\\) agent .*/\\1/p' /etc/systemd/system/cube.service 2>/dev/null)
[ -x "$cube" ] || cube=$(PATH=$PATH:/usr/local/bin:$HOME/.local/bin; command -v cube) || cube=cube
keys=$(mktemp -d) || exit 1
trap 'rm -rf "$keys"' EXIT
ln -s "$data/{CA_FILE}" "$data/{NODE_CERTIFICATE_FILE}" "$data/{NODE_KEY_FILE}" "$keys"
unset CUBE_TOKEN CUBE_CACERT CUBE_CONTEXT
$sudo env CUBE_DATA_DIR="$keys" XDG_CONFIG_HOME=/dev/null "$cube" token create --role operator \\
  --addr "$api" --description "$description" -o json
"""


class _Bind(msgspec.Struct, frozen=True):
    address: str = ""
    advertise: str = ""
    http: int = API_DEFAULT[1]


class _Node(msgspec.Struct, frozen=True):
    data_dir: str = ""


class HostConfig(msgspec.Struct, frozen=True):
    """The settings in a host's cube.toml that lead to its agent, whatever its release."""

    bind: _Bind = _Bind()
    node: _Node = _Node()

    @property
    def api(self) -> tuple[str, int]:
        """Return the API's address as seen from the host.

        An agent that is bound to a private, VPN or public address listens on 127.0.0.1 as well.
        """
        bound = self.bind.address or self.bind.advertise
        host = "::1" if bound == "::" else bound if is_loopback(bound) else API_DEFAULT[0]
        return host, self.bind.http


def parse_config(text: str) -> HostConfig:
    """Parse a host's cube.toml, and return the defaults if it is invalid."""
    try:
        return msgspec.convert(tomllib.loads(text), HostConfig)
    except tomllib.TOMLDecodeError, msgspec.ValidationError:
        return HostConfig()


class _Token(msgspec.Struct, frozen=True):
    id: str
    token: str


def log_in_over_ssh(
    destinations: Sequence[Destination],
    name: str | None,
    *,
    yes: bool,
    token: str = "",
    ask_token: Callable[[], str] | None = None,
    check_ca: Callable[[str, bool], None] | None = None,
) -> Context:
    """Log in through the first destination, add all of them to the context, and make it current.

    Unless `token` is given, a context with a valid operator token for the cluster is reused, or else
    the host creates such a token. That needs root or sudo; without them, `ask_token` is called.
    `check_ca` receives the CA, and whether it was read from the agent's files. Without `check_ca`,
    no other CA is accepted. May raise CommandError or ClientError.
    """
    check_context_name(name)
    first, config = _locate(destinations[0])
    addresses = [first.url, *map(_url_if_reachable, destinations[1:])]
    offered_ca = introduce(parse_address(first.url)).ca_pem
    data_dir = config.node.data_dir or default_data_dir({}, is_root=True)
    find_data = f"configured={shlex.quote(data_dir)}\n{_FIND_DATA}"
    contexts = Contexts(os.environ)
    with _reaching(first):
        read = ssh.run_script(first, find_data + _READ_CA)
    ca_pem = read.output
    has_key = read.code == 0
    known = None if token else _find_context(contexts, first, name)
    if check_ca is not None and (ca_pem or known is None):
        check_ca(ca_pem or offered_ca, bool(ca_pem))
    if known is not None:
        context = msgspec.structs.replace(
            known, addresses=merged_addresses(addresses, known.addresses)
        )
        store(contexts, context)
        return context
    if has_key and not token:
        created = _create_token(first, find_data)
        return save_context(
            contexts, addresses, ca_pem, created.token, name, yes=yes, token_id=created.id
        )
    if not token and ask_token is not None:
        note(f"{first} cannot run sudo without a password, so an API token is needed")
        token = ask_token()
    if not token or not (ca_pem or check_ca):
        raise CommandError(
            FORBIDDEN,
            f"cannot create an API token as {first}",
            f"this account can neither read {data_dir} nor run sudo without a password",
            f"cube login {first.url}    prompts for a token",
        )
    return save_context(contexts, addresses, ca_pem or offered_ca, token, name, yes=yes)


@contextlib.contextmanager
def _reaching(destination: Destination) -> Iterator[None]:
    try:
        yield
    except SshFailed as error:
        raise NoAgent([(destination.url, error.cause)]) from None


def _locate(destination: Destination) -> tuple[Destination, HostConfig]:
    """Return the destination with the address of its API, and the host's configuration."""
    with _reaching(destination):
        ssh.connect(destination)
        config = parse_config(ssh.run_script(destination, _READ_CONFIG).output)
    if destination.api == API_DEFAULT:
        with contextlib.suppress(ValueError):  # parsing checks what the host has sent
            destination = ssh.parse_destination(f"{destination}/{join_address(*config.api)}")
    return destination, config


def _url_if_reachable(destination: Destination) -> str:
    """Return the destination's URL, with the address of its API if the host can be asked."""
    try:
        return _locate(destination)[0].url
    except NoAgent:
        return destination.url


def _find_context(contexts: Contexts, destination: Destination, name: str | None) -> Context | None:
    """Return a context whose CA and operator token work on the host, preferring the current one.

    A token is sent only if the host's agent has a certificate from the same context's CA.
    """
    current = contexts.current()
    for candidate in [name] if name else sorted(contexts.names(), key=lambda one: one != current):
        credentials = Credentials(
            token=contexts.token(candidate), ca_file=contexts.ca_file(candidate)
        )
        if credentials.token and credentials.ca_file:
            with (
                contextlib.suppress(ValueError, NoAgent),
                Client([destination.url], credentials) as client,
            ):
                try:
                    client.tokens()  # only operators may list them
                except ApiProblem as problem:
                    if problem.status not in (401, 403):
                        raise
                else:
                    return contexts.get(candidate)
    return None


def _create_token(destination: Destination, find_data: str) -> _Token:
    description = f"cube login from {socket.gethostname()[:64]}"
    variables = (
        f"api={shlex.quote('https://' + join_address(*destination.api))}\n"
        f"description={shlex.quote(description)}\n"
    )
    with _reaching(destination):
        done = ssh.run_script(destination, variables + find_data + _CREATE_TOKEN)
    try:
        return msgspec.json.decode(done.output, type=_Token)
    except msgspec.MsgspecError:
        raise CommandError(
            FAILED,
            f"cannot create an API token on {destination}",
            done.errors,
            f"cube login {destination.url} --token-file -    prompts for an existing token",
        ) from None
