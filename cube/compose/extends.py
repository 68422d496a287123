"""Resolve `extends` by merging a service over a base service from the same or another file."""

from collections.abc import Callable

import msgspec

from cube.compose.merge import Tree, merged_service
from cube.compose.placed import YamlNode, beneath, settled, size
from cube.compose.placed import named as named_file
from cube.compose.yamltext import NODES_MAX
from cube.model.parsing.tree_reader import Errors, shown

CHAIN_MAX = 16  # maximum length of a chain such as "a extends b extends c"
CHAIN_CHARS_SHOWN = 400
# Limit on the total number of YAML nodes merged. Every merge counts, because many services may
# extend one large service.
MERGED_NODES_MAX = 5 * NODES_MAX


class Source(msgspec.Struct):
    """A file that contains services to extend.

    `read` prepares one service by interpolating its variables and rebasing its paths to the
    project. If `read` is None, `services` are already prepared.
    """

    name: str  # empty for the main compose file
    directory: str  # base directory for the file's relative paths
    services: Tree
    read: Callable[[YamlNode], YamlNode] | None = None
    ready: Tree = {}

    def service(self, name: str) -> YamlNode:
        """Return the named service, with variables and paths resolved. The service must exist."""
        if self.read is None:
            return self.services[name]
        if name not in self.ready:
            self.ready[name] = self.read(self.services[name])
        return self.ready[name]


# A callback that opens a file referenced from another file. It returns None if it recorded an
# error, or if the file has not been read yet.
SourceOpener = Callable[[YamlNode, Source], Source | None]


class ExtendsResolver:
    """A resolver for `extends`, with one size limit shared by all files of a project."""

    def __init__(self, errors: Errors) -> None:
        self._errors = errors
        self._nodes = 0  # number of YAML nodes merged so far

    def services(self, source: Source, opened: SourceOpener) -> Tree:
        """Return the file's services, each merged over the service that it extends."""
        return {name: self._resolved(source, name, [], opened) for name in source.services}

    def _resolved(
        self, source: Source, name: str, chain: list[tuple[str, str]], opened: SourceOpener
    ) -> YamlNode:
        service = source.service(name)
        extends_node = service.inner("extends")
        if (
            not isinstance(service.value, dict)
            or extends_node is None
            or extends_node.value is None
        ):
            return service
        rest = {key: value for key, value in service.value.items() if key != "extends"}
        own = YamlNode(rest, service.at, service.tag)
        base = self._find_base(source, extends_node, opened)
        if base is None or self._nodes > MERGED_NODES_MAX:
            return own
        chain = [*chain, (source.name, name)]
        file, base_name = base
        if (file.name, base_name) in chain:
            self._errors.add(
                extends_node.at,
                f"circular reference: {_format_chain([*chain, (file.name, base_name)])}",
            )
            return own
        if len(chain) > CHAIN_MAX:
            self._errors.add(
                extends_node.at, f"the chain of extended services is longer than {CHAIN_MAX}"
            )
            return own
        base_service = self._resolved(file, base_name, chain, opened)
        if not isinstance(base_service.value, dict):
            return own
        self._nodes += size(base_service) + size(own)
        if self._nodes > MERGED_NODES_MAX:
            problem = "the file is too large after resolving extends"
            self._errors.add(extends_node.at, problem)
            return own
        return merged_service(settled(base_service), own)

    def _find_base(
        self, source: Source, extends_node: YamlNode, opened: SourceOpener
    ) -> tuple[Source, str] | None:
        """Return the file and name of the base service.

        Return None if the service does not exist or its file has not been read yet.
        """
        named = extends_node
        if isinstance(extends_node.value, dict):
            named = extends_node.inner("service") or YamlNode(None, extends_node.at)
            for key in extends_node.value:
                if key not in ("service", "file") and not key.startswith("x-"):
                    problem = ("unknown key", "accepted: service, file")
                    self._errors.add(beneath(extends_node.at, key), *problem)
        name = named.value
        if not isinstance(name, str):
            self._errors.add(
                extends_node.at, "must specify a service", "use extends: { service: NAME }"
            )
            return None
        file = extends_node.inner("file")
        if file is not None and file.value is not None:
            other = opened(file, source)
            if other is None:
                return None
            source = other
        if name not in source.services:
            hint = self._errors.name_hint(name, source.services)
            where = f" in {named_file(source.name)}" if file is not None else ""
            self._errors.add(extends_node.at, f"there is no service {shown(name)}{where}", hint)
            return None
        return source, name


def _format_chain(chain: list[tuple[str, str]]) -> str:
    """Format a chain as "a → b → a", with file names if it spans several files."""
    if len({file for file, _ in chain}) == 1:
        labels = [name for _, name in chain]
    else:
        labels = [f"{file or 'this file'}: {name}" for file, name in chain]
    return shown(" → ".join(labels), CHAIN_CHARS_SHOWN)[1:-1]
