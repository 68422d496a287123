"""Read the secrets and configs that a compose file defines inline or by reference.

The cluster stores them as PROJECT_NAME. The client that submits the job must store them first (see
Composed.to_store).
"""

from collections.abc import Mapping

from cube.compose.preparation import ValueToStore
from cube.compose.section import ComposeSection, Reading, storage_name
from cube.model.parsing.tree_reader import join, shown
from cube.model.storage.stored_values import NAME, StoredKind, StoredRef
from cube.model.units import format_size

# keys that can supply a value, in the order in which error messages list them
SOURCES = ("file", "environment", "content")


def stored_names(root: ComposeSection, kind: StoredKind, project: str) -> dict[str, str]:
    """Map the file's secret or config keys to their names in the cluster."""
    names = {}
    for path, name, tree in root.named(f"{kind}s"):
        inner = ComposeSection(root.reading, path, kind.value, tree)
        given, is_external = inner.name()
        sources = [key for key in SOURCES if inner.has(key)]
        if is_external and sources:
            inner.error(sources[0], "conflicts with external: true", "remove one of them")
        elif not is_external and not sources and not inner.has("driver"):
            accepted = ", ".join(
                key for key in SOURCES if kind is StoredKind.CONFIG or key != "content"
            )
            inner.error("external", f"no source is specified; set {accepted} or external: true")
        elif len(sources) > 1:
            inner.error(sources[1], f"conflicts with {sources[0]}", "remove one of them")
        file = tree.get("file") if isinstance(tree, dict) else None
        if (mode := root.reading.inputs.file_modes.get(str(file))) is not None:
            root.reading.stored_modes[kind.value, name] = mode
        if sources and sources[0] != "file":
            root.reading.inline_values.add((kind.value, name))
        names[name] = given or (name if is_external else storage_name(f"{project}_{name}"))
        if is_external:
            root.reading.external_values.add(StoredRef(kind, names[name]))
    return names


def read_values(root: ComposeSection, kind: StoredKind, names: Mapping[str, str]) -> None:
    """Add the secrets and configs that tasks mount to `reading.to_store`.

    External ones are added to the job's `external` instead. Secrets and configs that no task mounts
    are skipped.
    """
    reading = root.reading
    used = {
        str(mount.get("source"))
        for _, mounts in reading.mounts()
        for mount in mounts
        if mount.get("type") == kind.value
    }
    tree = root.raw(f"{kind}s")
    for name, stored_name in names.items():
        inner = tree.get(name) if isinstance(tree, dict) else None
        if stored_name not in used or not isinstance(inner, dict):
            continue
        path = join(f"{kind}s", name)
        ref = StoredRef(kind, stored_name)
        # An invalid name is reported once, for the mount.
        if ref in reading.external_values and NAME.fullmatch(stored_name):
            known = reading.get(("external",))
            keys = {ref.key, *(known if isinstance(known, list) else ())}
            reading.put(("external",), sorted(keys), f"{path}.external")
        for key in SOURCES:
            if inner.get(key) is not None:
                _read_value(reading, f"{path}.{key}", ref, key, str(inner[key]))
                break


def _read_value(reading: Reading, path: str, ref: StoredRef, key: str, text: str) -> None:
    if not reading.inputs.directory:
        reading.errors.add(
            path,
            f"the API cannot store a {ref.kind} as part of a job",
            f"deploy with `cube run FILE`, or store it as {shown(ref.name)[1:-1]} and set "
            "external: true",
        )
        return
    data: bytes | None
    if key == "file":
        data = reading.file(text, path)
        source = text
    elif key == "content":
        data = text.encode()
        source = path
    else:
        value = (reading.inputs.variables or {}).get(text)
        data = None if value is None else value.encode()
        source = f"${text}"
        if value is None:
            reading.errors.add(path, f"the variable {shown(text)} is not set")
    if data is not None:
        has_variable = key == "environment" or (key == "content" and text in reading.filled)
        is_confidential = has_variable and ref.kind is StoredKind.CONFIG
        add_value(reading, path, ValueToStore(ref, data, source, key == "file", is_confidential))


def add_value(reading: Reading, path: str, value: ValueToStore) -> bool:
    """Add a secret or config to `reading.to_store`.

    If it is invalid, record an error and return False.
    """
    bytes_max = value.ref.kind.bytes_max
    if len(value.data) > bytes_max:
        reading.errors.add(
            path,
            f"{shown(value.origin)} is larger than {format_size(bytes_max)}, the maximum size of "
            f"a {value.ref.kind}",
            "put it in the image or in a volume",
        )
        return False
    if not value.data and value.ref.kind is StoredKind.SECRET:
        reading.errors.add(path, f"{shown(value.origin)} is empty, but a secret must have a value")
        return False
    known = reading.to_store.setdefault(value.ref, value)
    if known.data != value.data:
        reading.errors.add(
            path,
            f"maps to {value.ref}, which is already used for {shown(known.origin)}",
            "give it a different name with name: OTHER",
        )
        return False
    return True
