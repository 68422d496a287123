"""Combine the files of a compose project into one tree.

Each file is read and interpolated, and merged over the files that it includes. Then its `extends`
are resolved, and the result is merged over the earlier files. This is the order of Docker Compose 5.
The specification (13-merge.md, 14-include.md) still forbids changes to an included definition.

This module does no I/O. It requests files by path and receives their contents in
ProjectInputs.files. If a file has not been supplied yet, its path is recorded, and the caller
repeats the whole pass after reading it. Paths in files from other directories are rewritten
relative to the project directory, so the code that reads a service need not know which file defined
it.
"""

import posixpath
from collections.abc import Callable, Mapping

import msgspec

from cube.compose.builds import is_remote
from cube.compose.dotenv import read_dotenv
from cube.compose.extends import CHAIN_CHARS_SHOWN, ExtendsResolver, Source, SourceOpener
from cube.compose.interpolate import Interpolation
from cube.compose.keys import KINDS, SECTIONS
from cube.compose.merge import Tree, merged_file, merged_include
from cube.compose.notes import Weight
from cube.compose.placed import YamlNode, beneath, named, placed, settled, size
from cube.compose.section import Reading
from cube.compose.yamltext import NODES_MAX, yaml_documents
from cube.model.errors import BadConfig
from cube.model.parsing.tree_reader import kind, shown, spelling_hint
from cube.model.parsing.tree_text import FILE

DOTENV = ".env"
DEPTH_MAX = 8  # maximum nesting of includes
INCLUDES_MAX = 64  # a file that is included several times counts toward this limit each time
# Limit on the total number of YAML nodes in all files. A file that is read twice counts twice. The
# limit corresponds to the time and memory needed for five large files.
READ_NODES_MAX = 5 * NODES_MAX
_REMOTE_PREFIXES = ("git@", "oci:", "docker.io/")


class ComposeFile(msgspec.Struct, frozen=True):
    """A file to merge, with its name for error messages and its project-relative path."""

    data: bytes
    name: str = ""
    path: str = ""


class _Project(msgspec.Struct, frozen=True):
    """A set of files to merge into one tree, and their base directory.

    `chain` is the sequence of includes that led to these files.
    """

    files: tuple[ComposeFile, ...]
    directory: str
    variables: Mapping[str, str] | None
    chain: tuple[str, ...]


class Assembly:
    """One pass over all the files of a project.

    Errors are recorded in `reading`, and missing files in `reading.wanted`. If `is_whole` is False,
    a file could not be loaded, and later errors may just be side effects of that failure.
    """

    def __init__(self, reading: Reading) -> None:
        self.is_whole = True
        self._reading = reading
        self._errors = reading.errors
        self._nodes = 0
        self._includes = 0
        self._extending = ExtendsResolver(reading.errors)
        self._parsed: dict[str, YamlNode | None] = {}  # files referenced by `extends`, by path

    def whole(self, files: tuple[ComposeFile, ...]) -> YamlNode | None:
        """Return the merged tree of the project's files, or None if none of them is usable."""
        chain = (files[0].path or files[0].name,)
        return self._tree(_Project(files, "", self._reading.inputs.variables, chain))

    def _tree(self, project: _Project) -> YamlNode | None:
        interpolation = Interpolation(self._errors, project.variables, self._reading.uses)
        sources: dict[str, Source | None] = {}

        def opened(requested: YamlNode, requester: Source) -> Source | None:
            path = self._path(requested, requester.directory)
            if path is not None and path not in sources:
                sources[path] = self._extended(path, requested.at, interpolation)
            return None if path is None else sources[path]

        root: YamlNode | None = None
        for number, file in enumerate(project.files):
            is_named = bool(project.chain[1:]) or number > 0
            for found in self._read(file.data, f"{named(file.name)}:" if is_named else ""):
                own = _rebase_file(_interpolated(found, interpolation), project.directory)
                self._include(own, project)
                source = Source(file.path, project.directory, {})
                ready = self._resolve_extends(own, source, opened)
                root = ready if root is None else settled(merged_file(root, ready))
        interpolation.note_unset(self._reading.note_unset)
        self._reading.filled |= interpolation.filled
        if root is None:
            return None
        root = settled(root)
        _set_default_contexts(root, project.directory)
        return root

    def _reject(self, at: str, problem: str, hint: str = "") -> None:
        """Record an error that causes definitions to be dropped from the compose project.

        Other parts of the project may still refer to the dropped definitions.
        """
        self._errors.add(at, problem, hint)
        self.is_whole = False

    def _read(self, data: bytes, at: str) -> list[YamlNode]:
        """Parse a file and return the trees of its documents, or none if it is invalid.

        `at` is the prefix for error locations. It is "" for the first file, whose parse errors are
        raised instead of recorded.
        """
        try:
            documents = yaml_documents(data)
        except BadConfig as bad:
            if not at:
                raise
            for error in bad.errors:
                where = at[:-1] if error.path == FILE else f"{at} {error.path}"
                self._reject(where, error.problem, error.hint)
            return []
        roots = []
        for tree in documents:
            if not isinstance(tree, dict):
                problem = f"is not a compose file: expected a map, found {kind(tree)}"
                self._reject(at[:-1], problem, "add a top-level services key")
                return []
            roots.append(placed(tree, at))
            self._nodes += size(roots[-1])
            if self._nodes > READ_NODES_MAX:
                self._reject(at[:-1], "this file makes the project too large")
                return []
        return roots

    def _resolve_extends(self, root: YamlNode, source: Source, opened: SourceOpener) -> YamlNode:
        """Return one file's tree with `extends` resolved, ready to be merged."""
        services = root.inner("services")
        if services is None or not isinstance(services.value, dict):
            return root
        source.services.update(services.value)
        extended = self._extending.services(source, opened)
        assert isinstance(root.value, dict)
        return YamlNode(
            {**root.value, "services": YamlNode(extended, services.at, services.tag)}, root.at
        )

    # -- other files --------------------------------------------------------------------------

    def _extended(self, path: str, named_at: str, interpolation: Interpolation) -> Source | None:
        """Load the services of a file referenced by `extends`, ignoring its other sections."""
        data = self._file(path, named_at)
        if data is None:
            return None
        if path not in self._parsed:
            roots = self._read(data, f"{named(path)}:")
            if len(roots) > 1:
                self._reject(
                    named_at,
                    "the file contains multiple YAML documents",
                    "merge them into one document",
                )
            self._parsed[path] = roots[0] if len(roots) == 1 else None
        root = self._parsed[path]
        services = None if root is None else root.inner("services")
        if root is None or services is None or not isinstance(services.value, dict):
            if root is not None:
                self._reject(f"{named(path)}: services", "must be a map with at least one service")
            return None
        directory = posixpath.dirname(path)
        return Source(
            path,
            directory,
            services.value,
            lambda node: _rebase_service(_interpolated(node, interpolation), directory),
        )

    def _path(self, path_node: YamlNode, directory: str) -> str | None:
        """Convert a path that is relative to `directory` into a project-relative path."""
        text = path_node.value
        if not isinstance(text, str) or not text or "\0" in text:
            self._reject(path_node.at, f"must be a file path, not {kind(text)}")
            return None
        if "://" in text or text.startswith(_REMOTE_PREFIXES):
            hint = "download the file and use its local path"
            self._reject(
                path_node.at, f"{shown(text)} is remote; only local files are supported", hint
            )
            return None
        return within(directory, text)

    def _file(self, path: str, named_at: str, *, required: bool = True) -> bytes | None:
        if not self._reading.inputs.directory:
            self._reject(named_at, "other files cannot be read through the API", RESOLVED)
            return None
        data = self._reading.file(path, named_at, required=required)
        if data is None and required and path not in self._reading.wanted:
            self.is_whole = False
        return data

    # -- include ------------------------------------------------------------------------------

    def _include(self, root: YamlNode, project: _Project) -> None:
        """Merge the included files into `root`, and remove its `include` key."""
        assert isinstance(root.value, dict)
        requested = root.value.pop("include", None)
        if requested is None or requested.value is None:
            return
        if not isinstance(requested.value, list):
            self._reject(
                requested.at,
                f"must be a list, not {kind(requested.value)}",
                "use include: [other.yaml]",
            )
            return
        if requested.value and not self._reading.inputs.directory:
            self._reject(requested.at, "other files cannot be included through the API", RESOLVED)
            return
        for item in requested.value:
            self._includes += 1
            if self._includes > INCLUDES_MAX:
                if self._includes == INCLUDES_MAX + 1:
                    self._reject(item.at, f"more than {INCLUDES_MAX} files are included")
                return
            other = self._included_project(item, project)
            tree = None if other is None else self._tree(other)
            if tree is not None:
                self._merge_included(tree, root)

    def _included_project(self, item: YamlNode, project: _Project) -> _Project | None:
        """Return the project that an `include` item refers to.

        Return None if an error was recorded or some files still have to be supplied.
        """
        if isinstance(item.value, dict):
            for key in item.value:
                if key not in SECTIONS["include"] and not key.startswith("x-"):
                    hint = spelling_hint(key, list(SECTIONS["include"])) or ""
                    self._reject(beneath(item.at, key), "unknown key", hint)
        long = isinstance(item.value, dict)
        path_node = item.inner("path") if long else item
        if path_node is None:
            self._reject(item.at, "must specify a file", "add path: other.yaml")
            return None
        listed = path_node.value if long and isinstance(path_node.value, list) else [path_node]
        paths = [self._path(child, project.directory) for child in listed]
        if not paths or None in paths:
            if not paths:
                self._reject(path_node.at, "must specify a file")
            return None
        known = [path for path in paths if path is not None]
        if known[0] in project.chain:
            cycle = shown(" → ".join([*project.chain, known[0]]), CHAIN_CHARS_SHOWN)[1:-1]
            self._reject(listed[0].at, f"circular include: {cycle}")
            return None
        if len(project.chain) > DEPTH_MAX:
            self._reject(listed[0].at, f"includes are nested more than {DEPTH_MAX} levels deep")
            return None
        files = self._files(known, listed)
        directory = posixpath.dirname(known[0])
        if (
            requested := item.inner("project_directory")
        ) is not None and requested.value is not None:
            own = self._path(requested, project.directory)
            if own is None:
                return None
            directory = own
        variables = self._variables(item, directory, project)
        if files is None or variables is None:
            return None
        return _Project(files, directory, variables, (*project.chain, known[0]))

    def _files(self, paths: list[str], listed: list[YamlNode]) -> tuple[ComposeFile, ...] | None:
        found = []
        for path, path_node in zip(paths, listed, strict=True):
            if (data := self._file(path, path_node.at)) is not None:
                found.append(ComposeFile(data, path, path))
        return tuple(found) if len(found) == len(paths) else None

    def _variables(
        self, item: YamlNode, directory: str, project: _Project
    ) -> Mapping[str, str] | None:
        """Return the variables for an included project.

        Variables of the parent project override the included project's own variables.
        """
        requested = item.inner("env_file")
        files: list[tuple[str, str, bool]] = []
        if requested is None or not requested.value:
            files.append((within(directory, DOTENV), item.at, False))
        else:
            for path_node in requested.value if isinstance(requested.value, list) else [requested]:
                path = self._path(path_node, project.directory)
                if path is None:
                    return None
                files.append((path, path_node.at, True))
        own: dict[str, str] = {}
        outer = dict(project.variables or {})
        for path, at, required in files:
            data = self._file(path, at, required=required)
            if data is None:
                continue
            self._reading.dotenvs.add(data)
            found = read_dotenv(
                named(path),
                data,
                outer,
                self._errors,
                earlier=own,
                note=self._reading.note_unset,
                uses=self._reading.uses,
            )
            own |= {name: value for name, value in found.items() if value is not None}
        return {**own, **outer}

    def _merge_included(self, tree: YamlNode, root: YamlNode) -> None:
        """Add the definitions of an included file to `root`, whose own settings take precedence."""
        assert isinstance(tree.value, dict)
        assert isinstance(root.value, dict)
        for key, found in tree.value.items():
            if key not in KINDS:
                self._report_unused_key(key, found)
                continue
            if not isinstance(found.value, dict):
                if found.value is not None:
                    self._errors.add(found.at, f"must be a map, not {kind(found.value)}")
                continue
            here = root.value.get(key)
            if here is None or here.value is None:
                here = root.value[key] = YamlNode({}, key)
            if not isinstance(here.value, dict):
                continue  # the error is reported when the section is read
            root.value[key] = merged_include(found, here, is_services=key == "services")

    def _report_unused_key(self, key: str, found: YamlNode) -> None:
        problem = "has no effect in an included file"
        if key == "name":
            self._reading.note(found.at, problem, Weight.QUIET)
        elif key == "x-cube":  # it may ask for protection
            self._errors.add(found.at, problem, "move it to the main file")
        elif key != "version" and not key.startswith("x-"):
            self._errors.add(
                found.at, "unknown key", spelling_hint(key, list(SECTIONS["top level"]))
            )


RESOLVED = "use cube run FILE, or resolve the project first with cube job convert FILE -o json"


def within(directory: str, path: str) -> str:
    """Return `path`, given relative to `directory`, as a path relative to the project."""
    if not directory or path.startswith(("/", "~")):
        return path
    return posixpath.normpath(posixpath.join(directory, path))


def _interpolated(node: YamlNode, interpolation: Interpolation) -> YamlNode:
    value = node.value
    if isinstance(value, dict):
        tree = {key: _interpolated(inner, interpolation) for key, inner in value.items()}
        return YamlNode(tree, node.at, node.tag)
    if isinstance(value, list):
        return YamlNode([_interpolated(item, interpolation) for item in value], node.at, node.tag)
    if isinstance(value, str) and "$" in value:
        return YamlNode(interpolation.text(node.at, value), node.at, node.tag)
    return node


def _rebase_service(service: YamlNode, directory: str) -> YamlNode:
    """Return the service with its paths rewritten relative to the project directory."""
    if not directory or not isinstance(service.value, dict):
        return service
    found: Tree = dict(service.value)
    for key, change in _PATHS.items():
        if (existing := found.get(key)) is not None:
            found[key] = change(existing, directory)
    return YamlNode(found, service.at, service.tag)


def _rebase_secret_or_config(definition: YamlNode, directory: str) -> YamlNode:
    file = definition.inner("file")
    if file is None:
        return definition
    assert isinstance(definition.value, dict)
    rebased = {**definition.value, "file": _file_path(file, directory)}
    return YamlNode(rebased, definition.at, definition.tag)


def _rebase_file(root: YamlNode, directory: str) -> YamlNode:
    """Return a file's tree with its paths rewritten relative to the project directory."""
    if not directory or not isinstance(root.value, dict):
        return root
    tree: Tree = dict(root.value)
    for key, rebase in _SECTIONS_WITH_PATHS.items():
        section = root.inner(key)
        if section is not None and isinstance(section.value, dict):
            rebased = {name: rebase(child, directory) for name, child in section.value.items()}
            tree[key] = YamlNode(rebased, section.at, section.tag)
    return YamlNode(tree, root.at, root.tag)


def _each(change: Callable[[YamlNode, str], YamlNode]) -> Callable[[YamlNode, str], YamlNode]:
    def each(node: YamlNode, directory: str) -> YamlNode:
        if isinstance(node.value, list):
            return YamlNode([change(child, directory) for child in node.value], node.at, node.tag)
        return change(node, directory)

    return each


def _file_path(node: YamlNode, directory: str) -> YamlNode:
    if isinstance(node.value, str):
        return YamlNode(within(directory, node.value), node.at, node.tag)
    path = node.inner("path")
    if path is None:
        return node
    assert isinstance(node.value, dict)
    return YamlNode({**node.value, "path": _file_path(path, directory)}, node.at, node.tag)


def _mount(node: YamlNode, directory: str) -> YamlNode:
    if isinstance(node.value, str):
        source, sign, rest = node.value.partition(":")
        if sign and source.startswith("."):
            return YamlNode(f"{_rebase_bind_source(source, directory)}:{rest}", node.at, node.tag)
        return node
    source_node, type_node = node.inner("source"), node.inner("type")
    if source_node is None or type_node is None or type_node.value != "bind":
        return node
    if not isinstance(source_node.value, str):
        return node
    assert isinstance(node.value, dict)
    bound = YamlNode(_rebase_bind_source(source_node.value, directory), source_node.at)
    return YamlNode({**node.value, "source": bound}, node.at, node.tag)


def _rebase_bind_source(source: str, directory: str) -> str:
    """Rebase a bind mount source, adding "./" so that it is not mistaken for a volume name."""
    path = within(directory, source)
    return path if path.startswith(("/", "~", ".")) else f"./{path}"


def _build(node: YamlNode, directory: str) -> YamlNode:
    """Rebase the build contexts. The Dockerfile path is relative to the context, so it is unchanged."""

    def local(context: YamlNode) -> YamlNode:
        if not isinstance(context.value, str) or is_remote(context.value):
            return context
        return YamlNode(_rebase_bind_source(context.value, directory), context.at, context.tag)

    if not isinstance(node.value, dict):
        return local(node)
    rebased: Tree = dict(node.value)
    if "context" in rebased:
        rebased["context"] = local(rebased["context"])
    more = node.inner("additional_contexts")
    if more is not None and isinstance(more.value, dict):
        contexts = {name: local(context) for name, context in more.value.items()}
        rebased["additional_contexts"] = YamlNode(contexts, more.at, more.tag)
    return YamlNode(rebased, node.at, node.tag)


def _set_default_contexts(root: YamlNode, directory: str) -> None:
    """Make an included project's directory the context of its builds that have none.

    This must follow all merges, or the default would replace a context from another file.
    """
    services = root.inner("services")
    if not directory or services is None or not isinstance(services.value, dict):
        return
    for service in services.value.values():
        build = service.inner("build")
        if build is not None and isinstance(build.value, dict):
            context = YamlNode(_rebase_bind_source(".", directory), build.at)
            build.value.setdefault("context", context)


_PATHS = {
    "build": _build,
    "env_file": _each(_file_path),
    "label_file": _each(_file_path),
    "volumes": _each(_mount),
}
_SECTIONS_WITH_PATHS = {
    "services": _rebase_service,
    "secrets": _rebase_secret_or_config,
    "configs": _rebase_secret_or_config,
}
