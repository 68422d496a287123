"""Tests for project conventions that no linter checks. Each failure message explains the fix."""

import ast
import functools
import re
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.tidy.rig import FILES, ROOT, TEXT, shown

MODULE_LINES_MAX = 800
FUNCTION_LINES_MAX = 100  # generous, so that there is no reason to pack statements
DESIGN_WORDS_MAX = 700  # about one page of text
TEST_FOLDER_FILES_MAX = 40

# A function whose name has at least this many words is considered self-explanatory and needs no
# docstring.
DESCRIPTIVE_NAME_WORDS_MIN = 2
SHORT_BODY_LINES_MAX = 8  # a function body this short is quicker to read than a docstring
SHORT_CLASS_LINES_MAX = 12


PYTHON = [path for path in FILES if path.suffix == ".py"]
PRODUCT = [path for path in PYTHON if path.is_relative_to(ROOT / "cube")]


@functools.cache
def tree_of(path: Path) -> ast.Module:
    return ast.parse(path.read_text(encoding="utf-8"))


@pytest.fixture(scope="module", autouse=True)
def trees() -> Iterator[None]:
    """Clear the cache of syntax trees after this module's tests, to free its memory."""
    yield
    tree_of.cache_clear()


def functions(tree: ast.Module) -> Iterator[ast.FunctionDef | ast.AsyncFunctionDef]:
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            yield node


@pytest.mark.parametrize("name", ["ID_MAX", "PORT_MAX"])
def test_each_kernel_limit_constant_is_defined_only_once(name: str) -> None:
    definition = re.compile(rf"^{name} = ", re.MULTILINE)
    places = [
        shown(path) for path in PRODUCT if definition.search(path.read_text(encoding="utf-8"))
    ]
    assert len(places) == 1, f"define it once and import it elsewhere: {places}"


def test_convention_checks_find_the_project_files() -> None:
    assert len(PRODUCT) > 100
    assert len(TEXT) > len(PYTHON)


def test_modules_stay_within_the_line_limit() -> None:
    long = {
        shown(path): count
        for path in PYTHON
        if (count := len(path.read_text(encoding="utf-8").splitlines())) > MODULE_LINES_MAX
    }
    assert not long, f"split these modules, which exceed {MODULE_LINES_MAX} lines: {long}"


def test_functions_stay_within_the_line_limit() -> None:
    long = {
        f"{shown(path)}:{function.lineno} {function.name}": count
        for path in PYTHON
        for function in functions(tree_of(path))
        if (count := (function.end_lineno or 0) - function.lineno + 1) > FUNCTION_LINES_MAX
    }
    assert not long, f"split these functions, which exceed {FUNCTION_LINES_MAX} lines: {long}"


def needs_docstring(node: ast.AST) -> bool:
    """Return True if the definition is public and its name and body are not self-explanatory."""
    if isinstance(node, ast.ClassDef):
        is_short = (node.end_lineno or 0) - node.lineno < SHORT_CLASS_LINES_MAX
        return not (node.name.startswith("_") or is_short or is_plain(node))
    assert isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
    if node.name.startswith("_"):
        return False
    lines = (node.end_lineno or 0) - node.body[0].lineno + 1
    words = len(node.name.split("_"))
    return lines > SHORT_BODY_LINES_MAX and words < DESCRIPTIVE_NAME_WORDS_MIN


def is_plain(node: ast.ClassDef) -> bool:
    """Return True if the class contains only fields or enum members, and so needs no docstring."""
    return all(isinstance(part, ast.AnnAssign | ast.Assign | ast.Pass) for part in node.body)


def undocumented(path: Path) -> Iterator[str]:
    tree = tree_of(path)
    has_docstring = ast.get_docstring(tree) is not None
    top = [
        n for n in tree.body if isinstance(n, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef)
    ]
    public = [node for node in top if not node.name.startswith("_")]
    for node in public:
        # If a module has only one public definition, the module docstring can describe it.
        if (
            needs_docstring(node)
            and not ast.get_docstring(node)
            and not (has_docstring and len(public) == 1)
        ):
            yield f"{shown(path)}:{node.lineno} {node.name}"


def test_nontrivial_public_classes_and_functions_have_docstrings() -> None:
    found = [line for path in PRODUCT for line in undocumented(path)]
    assert not found, f"add a docstring to these definitions: {found}"


@pytest.mark.parametrize(
    ("pattern", "instead"),
    [
        (r"\bFIX" + r"ME\b", "fix it, or open an issue and refer to it"),
        (r"\bXX" + r"X\b", "fix it, or open an issue and refer to it"),
        (r"\bTO" + r"DO\b(?!\(\w)", "write TO" + "DO(name): or do it"),
    ],
)
def test_no_file_contains_a_todo_marker_without_an_owner(pattern: str, instead: str) -> None:
    found = [
        f"{shown(path)}:{number}"
        for path in TEXT
        for number, line in enumerate(path.read_text(encoding="utf-8").splitlines(), 1)
        if re.search(pattern, line)
    ]
    assert not found, f"{instead}: {found}"


def test_no_file_contains_a_path_from_a_developers_machine() -> None:
    workplace = re.compile(r"(?<![\w.~}-])/(?:work|root)/")
    found = [
        f"{shown(path)}:{number}"
        for path in TEXT
        for number, line in enumerate(path.read_text(encoding="utf-8").splitlines(), 1)
        if workplace.search(line)
    ]
    assert not found, f"make the path relative to the project, or an argument: {found}"


def test_every_package_states_its_purpose_in_one_line() -> None:
    found = [
        shown(path)
        for path in PRODUCT
        if path.name == "__init__.py"
        and not (ast.get_docstring(tree_of(path)) or "").partition("\n")[0].endswith(".")
    ]
    assert not found, f"begin these with a line that says what the package is for: {found}"


def test_test_folders_stay_within_the_file_limit() -> None:
    counts = Counter(shown(path.parent) for path in FILES if path.is_relative_to(ROOT / "tests"))
    large = {folder: count for folder, count in counts.items() if count > TEST_FOLDER_FILES_MAX}
    assert not large, f"split these folders, which exceed {TEST_FOLDER_FILES_MAX} files: {large}"


def test_every_package_has_a_design_page_that_ends_with_a_decisions_section() -> None:
    packages = {
        path.parent
        for path in PRODUCT
        if path.name == "__init__.py" and path.parent.parent == ROOT / "cube"
    }
    assert len(packages) >= 13
    problems: list[str] = []
    for package in sorted(packages):
        design = package / "DESIGN.md"
        if not design.is_file():
            problems.append(f"{shown(design)} is missing")
            continue
        text = design.read_text(encoding="utf-8")
        ends = re.split(r"^(?:#+ )?(?=Decisions, and what they cost)", text, flags=re.MULTILINE)
        if len(ends) != 2:
            problems.append(
                f"{shown(design)} needs exactly one section 'Decisions, and what they cost'"
            )
        elif re.search(r"^#+ ", ends[1], flags=re.MULTILINE):
            problems.append(f"{shown(design)} has a section after 'Decisions, and what they cost'")
    assert not problems, problems


def test_design_pages_stay_within_the_word_limit() -> None:
    """Details that concern only one module belong in its docstring. Drawings do not count."""
    words = {
        shown(path): len(" ".join(path.read_text(encoding="utf-8").split("```")[::2]).split())
        for path in FILES
        if path.name == "DESIGN.md"
    }
    long = {path for path, count in words.items() if count > DESIGN_WORDS_MAX}
    assert not long, f"shorten {long} to {DESIGN_WORDS_MAX} words; word counts: {words}"


def test_drawing_of_a_packets_path_names_every_chain_and_only_existing_tests() -> None:
    adapter = ROOT / "cube" / "network" / "adapters" / "linux"
    drawing = (adapter / "DESIGN.md").read_text(encoding="utf-8").split("```")[1]
    rules = "".join(
        (adapter / name).read_text(encoding="utf-8")
        for name in ("rules.py", "egress.py", "dns_fallback.py")
    )
    drawn = set(re.findall(r"\w+", " ".join(re.findall(r"(?m)^  (\w.*?):", drawing))))
    assert set(re.findall(r"chain (\w+) \{", rules)) - drawn == {"refuse"}  # named in the legend
    tests = {
        function.name
        for path in PYTHON
        if path.is_relative_to(ROOT / "tests" / "network")
        for function in functions(tree_of(path))
    }
    assert not set(re.findall(r"\btest_\w+", drawing)) - tests


def prints(path: Path) -> Iterator[str]:
    for node in ast.walk(tree_of(path)):
        if (
            isinstance(node, ast.Call)
            and isinstance(node.func, ast.Name)
            and node.func.id == "print"
        ):
            yield f"{shown(path)}:{node.lineno}"


def test_production_code_never_calls_print() -> None:
    found = [line for path in PRODUCT for line in prints(path)]
    assert not found, f"use cube.cli.output, or logging in layers 4 to 7: {found}"


def test_tls_contexts_are_created_only_in_the_tls_module() -> None:
    creation = re.compile(r"SSLContext\(|create_\w*_context|wrap_socket\(")
    found = [
        f"{shown(path)}:{number}"
        for path in PRODUCT
        if path != ROOT / "cube" / "tls.py"
        for number, line in enumerate(path.read_text(encoding="utf-8").splitlines(), 1)
        if creation.search(line)
    ]
    assert not found, f"use cube.tls, which detects truncated connections: {found}"


def test_every_test_file_has_a_unique_name() -> None:
    names: dict[str, list[str]] = {}
    for path in PYTHON:
        if path.name.startswith("test_"):
            names.setdefault(path.name, []).append(shown(path))
    duplicates = {name: where for name, where in names.items() if len(where) > 1}
    assert not duplicates, f"give these test files unique names: {duplicates}"


def imported_modules(tree: ast.Module) -> Iterator[str]:
    """Yield the dotted name of everything that the module imports."""
    for node in ast.walk(tree):
        if isinstance(node, ast.ImportFrom):
            yield from (f"{node.module}.{alias.name}" for alias in node.names)
        elif isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)


def test_nothing_imports_a_test_module() -> None:
    found = [
        f"{shown(path)}: {name}"
        for path in PYTHON
        for name in imported_modules(tree_of(path))
        if name.startswith("tests.") and ".test_" in name
    ]
    assert not found, f"move what these tests share to tests/support/: {found}"


def test_no_file_contains_merge_conflict_markers() -> None:
    marks = re.compile(r"^(<{7}|>{7}) ", re.MULTILINE)
    assert not [shown(path) for path in TEXT if marks.search(path.read_text(encoding="utf-8"))]
