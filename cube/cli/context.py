"""Infrastructure shared by all commands: global options, the API client and help formatting."""

import contextlib
import functools
import os
from collections.abc import Callable, Collection
from typing import TYPE_CHECKING, Any

import click

from cube.cli.exits import CONFLICT, USAGE, CommandError
from cube.cli.options import FORMATS, Options
from cube.model.parsing.addresses import with_host
from cube.model.units import whole_number

if TYPE_CHECKING:
    from cube.cli.target import Target
    from cube.cli.waiting.json_lines import JsonReport
    from cube.client.client import Client
    from cube.client.contexts import Contexts
    from cube.client.credentials import Credentials
    from cube.model.views.nodes import NodeView


class Settings(Options):
    """The global command-line options, and access to the cluster that they select."""

    def __init__(self) -> None:
        super().__init__()
        self.addr: str | None = None
        self.token: str | None = None
        self.token_file: str | None = None
        self.token_path: str | None = None  # the --token-file that `token` was read from
        self.cacert: str | None = None
        self.context: str | None = None
        self._client: Client | None = None
        self._avoided: set[str] = set()  # the addresses that lead to a stolen node

    def take(self, **given: Any) -> None:
        for name, value in given.items():
            if value not in (None, False):
                setattr(self, name, value)
        if self.token_file is not None:
            from cube.cli.tokenfile import read_token

            self.token_path = self.token_file
            self.token = read_token(self.token_file, "API token")
            self.token_file = None
        _ = self.timeout_s  # Validate --timeout before the command does anything.

    @property
    def client(self) -> Client:
        """Return the shared client for `target`, creating it on first use."""
        if self._client is None:
            client = self._client = self.another_client()
            client.on_no_quorum(lambda: _warn_of_quorum(client))
        return self._client

    def close(self) -> None:
        if self._client is not None:
            self._client.close()

    def use_token(self, token: str) -> None:
        """Use `token` for all further requests."""
        self.close()
        self.token = token
        self._client = None

    def token_source(self) -> str | None:
        """Return the path of the file that the token was read from.

        Return None if the token came from a flag, an environment variable or a pipe.
        """
        from cube.client.credentials import token_file_in

        if self.token_path not in (None, "-"):
            return self.token_path
        if not self.credentials.is_found:
            return None
        context = self.target.context
        if context is not None and not (self.cacert or os.environ.get("CUBE_CACERT")):
            return str(self._contexts.token_file(context.name))
        return str(token_file_in(os.environ))

    def another_client(self, timeout_s: float | None = None) -> Client:
        """Create a separate client, e.g. for another thread. `timeout_s` applies to each response."""
        from cube.client.base import TIMEOUT_S
        from cube.client.client import Client

        try:
            addresses = self._contexts.order(self.target.addresses)
            if not self.target.origin and self.credentials.has_any:
                # These http:// addresses were cached from an insecure cluster rather than chosen by
                # the user, so they must not receive credentials.
                addresses = [address for address in addresses if not address.startswith("http://")]
            return Client(addresses, self.credentials, timeout_s or TIMEOUT_S)
        except ValueError as error:
            raise CommandError(USAGE, f"{self.target.origin or 'CA'}: {error}") from None

    @functools.cached_property
    def _contexts(self) -> Contexts:
        from cube.client.contexts import Contexts

        return Contexts(os.environ)

    @functools.cached_property
    def target(self) -> Target:
        """Return the cluster that commands talk to.

        The order of precedence is --addr or --context, then CUBE_ADDR or CUBE_CONTEXT, then the
        current context, then this machine's agent.
        """
        from cube.cli.target import choose

        return choose(self._contexts, addr=self.addr, context_name=self.context)

    @property
    def has_address(self) -> bool:
        """Return True if an option, variable or context specifies which cluster to use."""
        try:
            return bool(self.target.origin)
        except CommandError:
            return True

    @functools.cached_property
    def report(self) -> JsonReport:
        """Return the reporter that prints `-o json` output while a command waits for a result."""
        from cube.cli.waiting.json_lines import JsonReport

        return JsonReport(is_enabled=self.output == "json")

    @property
    def at_cluster(self) -> str:
        """Return " on CLUSTER" for confirmation prompts if the user has several clusters, or else ""."""
        if len(self._contexts.names()) < 2:
            return ""
        target = self.target
        return f" on {target.context.name if target.context is not None else target.addresses[0]}"

    def remember(self) -> None:
        """Cache the node addresses discovered by this command for use by later commands."""
        if self._client is None:
            return
        from cube.cli.target import remember

        remember(self._contexts, self.target, self._client)

    def avoid_node(self, node: NodeView) -> None:
        """Send no further request to a stolen node. Raise CommandError if no other is known."""
        import msgspec

        from cube.cli.target import leads_to

        context = self.target.context
        known = (*self.target.addresses, *(context.addresses if context else ()))
        own = [node.http_address, with_host(node.http_address, node.public)]
        self._avoided |= {address for address in known if leads_to(address, own)}
        while kept := tuple(url for url in self.target.addresses if url not in self._avoided):
            self.close()
            self.target = msgspec.structs.replace(self.target, addresses=kept)
            self._client = None
            if self.client.status().node.id != node.id:
                return
            if not self.target.origin:
                break  # this is the stolen host, where a new token must not appear
            # a host name, a tunnel or a floating address has led to the node
            self._avoided |= {url for url in kept if leads_to(url, [str(self.client.address)])}
        raise CommandError(
            CONFLICT,
            f"this command would be sent to {node.name}, which must not see the new keys and tokens",
            hint="the same command with --addr set to another node",
        )

    def forget_host(self, names: Collection[str]) -> None:
        """Remove the context's addresses of a removed node, unless no others remain.

        These are the ssh:// addresses that lead to one of the names, and any that were avoided.
        """
        import msgspec

        from cube.cli.target import is_ssh
        from cube.client.ssh import dialled_address, parse_destination

        def leads_there(url: str) -> bool:
            destination = parse_destination(url)
            return destination.host in names or dialled_address(destination) in names

        if (context := self.target.context) is None:
            return
        kept = tuple(
            url
            for url in context.addresses
            if url not in self._avoided and not (is_ssh(url) and leads_there(url))
        )
        if kept and kept != context.addresses:
            context = msgspec.structs.replace(context, addresses=kept)
            self._contexts.learn(context)
            self.target = msgspec.structs.replace(self.target, context=context)

    def follow_ca(self, certificates: str = "") -> None:
        """Add the new CA to the user's CA file while the cluster is rotating its CA.

        The cluster's `certificates` are fetched unless they are given.
        """
        if self._client is None or not self._client.ca_ids:
            return
        path = self.cacert or os.environ.get("CUBE_CACERT")
        context = self.target.context
        if not path and context is not None:
            path = self._contexts.ca_file(context.name)
        if not path:
            return
        from pathlib import Path

        from cube.cli.output import note
        from cube.client.errors import ClientError
        from cube.client.known_cas import sync_ca_file

        client = self._client
        with contextlib.suppress(ClientError):
            try:
                changed = sync_ca_file(
                    Path(path), client.ca_ids, lambda: certificates or client.ca().certificates
                )
            except OSError as error:
                changed = f"cannot save the cluster's new CA to {path}: {error.strerror}"
            if changed:
                note(changed)

    @property
    def credentials(self) -> Credentials:
        """Return the token and CA for the target cluster.

        The order of precedence is --token and --cacert, then their environment variables, then the
        context, then the user's data directory.
        """
        from cube.cli.target import credentials
        from cube.cli.tokenfile import validate_token

        given = self.token or os.environ.get("CUBE_TOKEN")
        token = validate_token(given) if given else None
        return credentials(self._contexts, self.target, token=token, ca_file=self.cacert)


def _warn_of_quorum(client: Client) -> None:
    from cube.cli.quorum import warn

    warn(client)


GLOBAL_OPTIONS: list[tuple[tuple[str, ...], dict[str, Any]]] = [
    (("--addr",), {"metavar": "URL", "help": "Agent address, or a comma-separated list."}),
    (("--token",), {"metavar": "TOKEN", "help": "API token (CUBE_TOKEN)."}),
    (
        ("--token-file",),
        {"metavar": "FILE", "help": "Read the API token from FILE; - prompts for it."},
    ),
    (("--cacert",), {"metavar": "FILE", "help": "The cluster's CA, ca.crt (CUBE_CACERT)."}),
    (("--context",), {"metavar": "NAME", "help": "Saved cluster to use (CUBE_CONTEXT)."}),
    (
        ("-o", "--output"),
        {"type": click.Choice(FORMATS), "help": "Output format; wide shows all columns."},
    ),
    (("--no-color",), {"is_flag": True, "help": "Do not use colors (NO_COLOR)."}),
    (("--timeout",), {"metavar": "TIME", "help": "How long to wait, such as 30s."}),
]
GLOBAL_NAMES = ("addr", "token", "token_file", "cacert", "context", "output", "no_color", "timeout")


def _add_global_options(command: click.Command) -> None:
    own = {option for parameter in command.params for option in parameter.opts}
    for names, values in GLOBAL_OPTIONS:
        if not own & set(names):
            command.params.append(_GlobalOption(list(names), **values))


class _GlobalOption(click.Option):
    """An option that every command accepts but that is documented only in `cube --help`."""

    def get_help_record(self, ctx: click.Context) -> tuple[str, str] | None:
        return None


def _write_global_options(formatter: click.HelpFormatter) -> None:
    """Write a one-line list of the global options to a command's help.

    The line refers the user to `cube --help` for details.
    """
    names = " ".join(names[0] for names, values in GLOBAL_OPTIONS if "is_flag" not in values)
    formatter.write_paragraph()
    formatter.write_text(f"Global options (see cube --help): {names}")


def _take_global_options(ctx: click.Context) -> Settings:
    settings = ctx.find_object(Settings)
    assert settings is not None
    settings.take(**{name: ctx.params.pop(name) for name in GLOBAL_NAMES if name in ctx.params})
    return settings


class WithExamples(click.Command):
    """A command whose help shows usage examples before the options."""

    def format_help_text(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        from cube.cli.examples import examples_of

        super().format_help_text(ctx, formatter)
        if lines := examples_of(ctx.command_path.partition(" ")[2]):
            with formatter.section("Examples"):
                for line in lines:  # Do not wrap the lines, so that they can be copied.
                    formatter.write(f"{'':{formatter.current_indent}}{line}\n")


class GroupWithExamples(WithExamples, click.Group):
    """A command group that suggests alternatives for an unknown subcommand."""

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        if args[0] not in self.list_commands(ctx):
            from cube.cli.usage import unknown_command

            raise unknown_command(ctx, args)
        return super().resolve_command(ctx, args)


class Command(WithExamples):
    """A command that also accepts the global options and receives them as `settings`."""

    def __init__(self, *args: Any, waits: bool = False, **kwargs: Any) -> None:
        """Initialize the command.

        If `waits` is True, the command's `-o json` output is a series of JSON lines, the last of
        which reports the outcome. See `json_lines`.
        """
        super().__init__(*args, **kwargs)
        self.waits = waits
        _add_global_options(self)

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        super().format_options(ctx, formatter)
        _write_global_options(formatter)

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        try:
            return super().parse_args(ctx, args)
        except click.UsageError as error:
            # set the context so that the error message refers to this command's help
            error.ctx = error.ctx or ctx
            raise

    def invoke(self, ctx: click.Context) -> Any:
        settings = ctx.params["settings"] = _take_global_options(ctx)
        try:
            return super().invoke(ctx)
        except BaseException as error:
            if self.waits and settings.output == "json":
                settings.report.failed(error, has_address=settings.has_address)
            raise
        finally:
            settings.follow_ca()
            settings.remember()


class Group(GroupWithExamples):
    """A group of subcommands that accepts global options before the subcommand's name."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        _add_global_options(self)

    def invoke(self, ctx: click.Context) -> Any:
        _take_global_options(ctx)
        return super().invoke(ctx)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """List the subcommands, each with the complete first sentence of its help text.

        By default, click would truncate that sentence.
        """
        commands = [(name, self.get_command(ctx, name)) for name in self.list_commands(ctx)]
        with formatter.section("Commands"):
            formatter.write_dl(
                [(name, _first_sentence(found.help or "")) for name, found in commands if found]
            )
        _write_global_options(formatter)


def _first_sentence(text: str) -> str:
    sentence, period, _ = " ".join(text.split("\n\n")[0].split()).partition(". ")
    return sentence + period.strip()


def command(name: str, **kwargs: Any) -> Callable[[Callable[..., Any]], click.Command]:
    """Return a decorator that creates a Command. The decorated function receives `settings`."""
    return click.command(name, cls=Command, **kwargs)


def group(name: str, **kwargs: Any) -> Callable[[Callable[..., Any]], click.Group]:
    """Return a decorator that creates a Group with the given name."""
    return click.group(name, cls=Group, **kwargs)


DIGITS_MAX = 9


# ParamType is a generic class in newer releases of click
class Count(click.ParamType):  # type: ignore[type-arg]
    """An integer parameter in the range `least` to `most`, with Cube-style error messages.

    If `most` is None, there is no upper limit.
    """

    name = "N"

    def __init__(self, least: int, most: int | None = None) -> None:
        self.least = least
        self.most = most

    def convert(
        self, value: object, param: click.Parameter | None, ctx: click.Context | None
    ) -> int:
        number = value if isinstance(value, int) else whole_number(str(value), DIGITS_MAX)
        if number is None or number < self.least or (self.most is not None and number > self.most):
            bounds = (
                f"of at least {self.least}"
                if self.most is None
                else f"from {self.least} to {self.most}"
            )
            self.fail(f"must be a number {bounds}, not {value}", param, ctx)
        return number
