"""What every command has: the global options, a client, and the help that all commands share."""

from __future__ import annotations

import contextlib
import functools
import os
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import click

from cube.cli.exits import USAGE, CommandError
from cube.cli.options import FORMATS, Options
from cube.model.units import whole_number

if TYPE_CHECKING:
    from cube.cli.target import Target
    from cube.cli.waiting.json_lines import JsonReport
    from cube.client.client import Client
    from cube.client.contexts import Contexts
    from cube.client.credentials import Credentials


class Settings(Options):
    """All global options, and the cluster that they lead to."""

    def __init__(self) -> None:
        super().__init__()
        self.addr: str | None = None
        self.token: str | None = None
        self.token_file: str | None = None
        self.token_path: str | None = None  # the --token-file that `token` was read from
        self.cacert: str | None = None
        self.context: str | None = None
        self._client: Client | None = None

    def take(self, **given: Any) -> None:
        for name, value in given.items():
            if value not in (None, False):
                setattr(self, name, value)
        if self.token_file is not None:
            from cube.cli.tokenfile import read_token

            self.token_path = self.token_file
            self.token, self.token_file = read_token(self.token_file, "API token"), None
        _ = self.timeout_s  # a wrong one is told before anything is done

    @property
    def client(self) -> Client:
        """Connected lazily; see `target`."""
        if self._client is None:
            client = self._client = self.another_client()
            client.on_no_quorum(lambda: _warn_of_quorum(client))
        return self._client

    def close(self) -> None:
        if self._client is not None:
            self._client.close()

    def use_token(self, token: str) -> None:
        """Send this token from now on."""
        self.close()
        self.token, self._client = token, None

    def token_source(self) -> str | None:
        """Return the file that the token was read from; None if it came from a flag, variable or pipe."""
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
        """One of its own, for a thread. `timeout_s`: of an answer."""
        from cube.client.base import TIMEOUT_S
        from cube.client.client import Client

        try:
            addresses = self._contexts.order(self.target.addresses)
            if not self.target.said_by and self.credentials.are_any:
                # Learned of a cluster without encryption: nobody has typed that http://.
                addresses = [one for one in addresses if not one.startswith("http://")]
            return Client(addresses, self.credentials, timeout_s or TIMEOUT_S)
        except ValueError as error:
            raise CommandError(USAGE, f"{self.target.said_by or 'CA'}: {error}") from None

    @functools.cached_property
    def _contexts(self) -> Contexts:
        from cube.client.contexts import Contexts

        return Contexts(os.environ)

    @functools.cached_property
    def target(self) -> Target:
        """Whom commands ask: --addr or --context, CUBE_ADDR or CUBE_CONTEXT, the context in use, or this
        machine's agent."""
        from cube.cli.target import choose

        return choose(self._contexts, addr=self.addr, context_name=self.context)

    @property
    def has_address(self) -> bool:
        """Somebody has said whom to ask."""
        try:
            return bool(self.target.said_by)
        except CommandError:
            return True

    @functools.cached_property
    def report(self) -> JsonReport:
        """What a command that waits tells with `-o json`."""
        from cube.cli.waiting.json_lines import JsonReport

        return JsonReport(is_told=self.output == "json")

    @property
    def at_cluster(self) -> str:
        """For questions before something is deleted: where, if this user has several clusters."""
        if len(self._contexts.names()) < 2:
            return ""
        target = self.target
        return f" on {target.context.name if target.context is not None else target.addresses[0]}"

    def remember(self) -> None:
        """What this command has learned of the cluster's nodes helps the next one."""
        if self._client is None:
            return
        from cube.cli.target import remember

        remember(self._contexts, self.target, self._client)

    def follow_ca(self) -> None:
        """The user's own copy of the cluster's CA has the new one, too, while the cluster replaces it."""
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
        from cube.client.known_cas import follow

        client = self._client
        with contextlib.suppress(ClientError):
            try:
                changed = follow(Path(path), client.ca_ids, lambda: client.ca().certificates)
            except OSError as error:
                changed = (
                    f"cannot write {path}, and the cluster has another CA soon: {error.strerror}"
                )
            if changed:
                note(changed)

    @property
    def credentials(self) -> Credentials:
        """--token and --cacert, their variables, the context's, or what this user's data directory has."""
        from cube.cli.target import credentials
        from cube.cli.tokenfile import checked

        given = self.token or os.environ.get("CUBE_TOKEN")
        token = checked(given) if given else None
        return credentials(self._contexts, self.target, token=token, ca_file=self.cacert)


def _warn_of_quorum(client: Client) -> None:
    from cube.cli.quorum import warn

    warn(client)


GLOBAL_OPTIONS: list[tuple[tuple[str, ...], dict[str, Any]]] = [
    (("--addr",), {"metavar": "URL", "help": "Address of an agent; several, separated by commas."}),
    (("--token",), {"metavar": "TOKEN", "help": "API token (CUBE_TOKEN)."}),
    (("--token-file",), {"metavar": "FILE", "help": "File with the API token; - asks for it."}),
    (("--cacert",), {"metavar": "FILE", "help": "The cluster's CA, ca.crt (CUBE_CACERT)."}),
    (("--context",), {"metavar": "NAME", "help": "A cluster of `cube login` (CUBE_CONTEXT)."}),
    (
        ("-o", "--output"),
        {"type": click.Choice(FORMATS), "help": "Output format; wide: every column."},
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
    """Completed and taken everywhere, explained in one place."""

    def get_help_record(self, ctx: click.Context) -> tuple[str, str] | None:
        return None


def _write_global_options(formatter: click.HelpFormatter) -> None:
    """One line on each command's page; `cube --help` says what they mean."""
    names = " ".join(names[0] for names, values in GLOBAL_OPTIONS if "is_flag" not in values)
    formatter.write_paragraph()
    formatter.write_text(f"Also (see cube --help): {names}")


def _take_global_options(ctx: click.Context) -> Settings:
    settings = ctx.find_object(Settings)
    assert settings is not None
    settings.take(**{name: ctx.params.pop(name) for name in GLOBAL_NAMES if name in ctx.params})
    return settings


class WithExamples(click.Command):
    """A command whose help shows how it is typed, before the options."""

    def format_help_text(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        from cube.cli.examples import examples_of

        super().format_help_text(ctx, formatter)
        if lines := examples_of(ctx.command_path.partition(" ")[2]):
            with formatter.section("Examples"):
                for line in lines:  # as they are: who copies them needs whole lines
                    formatter.write(f"{'':{formatter.current_indent}}{line}\n")


class GroupWithExamples(WithExamples, click.Group):
    """Says what was probably meant by a subcommand that it does not have."""

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        if args[0] not in self.list_commands(ctx):
            from cube.cli.usage import unknown_command

            raise unknown_command(ctx, args)
        return super().resolve_command(ctx, args)


class Command(WithExamples):
    """A command that takes the global options too. Its function gets Settings as `settings`."""

    def __init__(self, *args: Any, waits: bool = False, **kwargs: Any) -> None:
        """`waits`: with `-o json` it prints lines, the last of which is how it ended: see `json_lines`."""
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
            error.ctx = error.ctx or ctx  # so that the advice names this command's help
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
    """Commands about one noun. Global options may stand between the noun and the verb."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        _add_global_options(self)

    def invoke(self, ctx: click.Context) -> Any:
        _take_global_options(ctx)
        return super().invoke(ctx)

    def format_commands(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """The first sentence of each, whole: click cuts it."""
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
    """Decorator: a Command of this name. The function's keyword `settings` is the Settings."""
    return click.command(name, cls=Command, **kwargs)


def group(name: str, **kwargs: Any) -> Callable[[Callable[..., Any]], click.Group]:
    """Decorator: a Group of this name."""
    return click.group(name, cls=Group, **kwargs)


DIGITS_MAX = 9


class Count(click.ParamType):  # type: ignore[type-arg]  # generic in later releases of click
    """A whole number from `least` to `most` (None: any above). What it refuses it says in our words."""

    name = "N"

    def __init__(self, least: int, most: int | None = None) -> None:
        self.least, self.most = least, most

    def convert(
        self, value: object, param: click.Parameter | None, ctx: click.Context | None
    ) -> int:
        number = value if isinstance(value, int) else whole_number(str(value), DIGITS_MAX)
        if number is None or number < self.least or (self.most is not None and number > self.most):
            bounds = (
                f"{self.least} or more" if self.most is None else f"{self.least} to {self.most}"
            )
            self.fail(f"must be a number, {bounds}, not {value}", param, ctx)
        return number
