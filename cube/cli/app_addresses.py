"""Print the addresses at which an application is reachable, for `cube run` and `cube status`."""

from collections.abc import Callable, Sequence

from cube.cli.exits import clean
from cube.cli.output import out
from cube.model.views.services import AnswerView, ServiceView

LINES_MAX = 12


def print_answers(
    services: Sequence[ServiceView], print_line: Callable[[str], None] = out, hint: str = ""
) -> None:
    """Print a line to standard output for each externally reachable port.

    `print_line` is called to print notes that apply to several ports. `hint` is a command that
    lists all addresses.
    """
    for service in services:
        for site in service.sites:
            certificate_note = (
                "" if site.state in ("valid", "own") else f"  certificate: {site.certificate}"
            )
            out(clean(f"  {service.group}  https://{site.name}{certificate_note}"))
    pairs = [(service, address) for service in services for address in service.answers]
    shown = pairs[:LINES_MAX]
    names = max((len(service.group) for service, _ in shown), default=0)
    urls = max((len(address.url) for _, address in shown), default=0)
    for service, address in shown:
        line = f"  {service.group:<{names}}  {address.url:<{urls}}  {_annotation(service, address)}"
        out(clean(line.rstrip()))
    if len(pairs) > len(shown):
        out(f"  … and {len(pairs) - len(shown)} more{hint and ': '}{hint}")
    by_missing: dict[tuple[str, ...], dict[int, None]] = {}
    for service, address in pairs:
        if address.is_everywhere and not address.is_local:
            by_missing.setdefault(address.missing, {})[service.published] = None
    for missing, ports in by_missing.items():
        verb = "port {} is published" if len(ports) == 1 else "ports {} are published"
        exceptions = f" except {', '.join(missing)}" if missing else ""
        print_line(f"{verb.format(', '.join(map(str, ports)))} on every node{exceptions}")


def _annotation(service: ServiceView, answer: AnswerView) -> str:
    if answer.is_everywhere and not service.healthy:
        return f"no healthy task; see cube why {service.job}"
    if answer.is_local and answer.is_everywhere:
        exceptions = f" except {', '.join(answer.missing)}" if answer.missing else ""
        return f"reachable only from the nodes{exceptions}"
    if answer.is_local:
        return (
            f"reachable only from {answer.node}" if answer.node else "reachable only from that host"
        )
    return f"only on {answer.node}" if answer.node else ""
