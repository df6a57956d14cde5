"""Limits of size, imports and habits, checked in the source without running it."""

from __future__ import annotations

import ast
import graphlib
import os
import re
import subprocess
import sys
import tomllib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.support.source_tree import MODULES, ROOT, SRC, dotted, imports, nodes, tree

MAX_FUNCTION_LINES = 80
MAX_ARGUMENTS = 7

UNPICKLERS = {"pickle", "cPickle", "_pickle", "cloudpickle", "dill", "marshal", "shelve", "joblib"}
RUNS_TEXT = {"eval", "exec"}
TORCH_FREE = [
    "coterie",
    "coterie.runs.checkpoints.checkpoint",
    "coterie.cli",
    "coterie.combine",
    "coterie.config.job",
    "coterie.rounds.coordinator",
    "coterie.separate.coordinator.coordinator",
    "coterie.knowledge.affinity_graph",
    "coterie.sync",
    "coterie.sync.recipes",
    "coterie.monitor",
]

Function = ast.FunctionDef | ast.AsyncFunctionDef


def where(path: Path) -> str:
    return path.relative_to(SRC).as_posix()


def functions(node: ast.AST) -> Iterator[Function]:
    return (n for n in nodes(node) if isinstance(n, Function))


def attributes(node: ast.AST) -> Iterator[str]:
    """All dotted accesses, such as `torch.distributed`."""
    return (ast.unparse(n) for n in nodes(node) if isinstance(n, ast.Attribute))


def num_lines(function: Function) -> int:
    """Lines from `def` to the end, the docstring left out."""
    whole = (function.end_lineno or function.lineno) - function.lineno + 1
    if ast.get_docstring(function) is None:
        return whole
    docstring = function.body[0]
    return whole - ((docstring.end_lineno or docstring.lineno) - docstring.lineno + 1)


def arguments(function: Function) -> list[ast.arg]:
    """All arguments except `self` and `cls`."""
    given = function.args
    named = [*given.posonlyargs, *given.args, *given.kwonlyargs]
    starred = [star for star in (given.vararg, given.kwarg) if star]
    return [a for a in (*named, *starred) if a.arg not in ("self", "cls")]


def is_nothing(statement: ast.stmt) -> bool:
    if isinstance(statement, ast.Expr):
        return isinstance(statement.value, ast.Constant)
    return isinstance(statement, ast.Pass)


def called_names(node: ast.AST) -> set[str]:
    """Plain names that are called: `eval(...)` is one, `model.eval()` is none."""
    calls = (n.func for n in nodes(node) if isinstance(n, ast.Call))
    return {function.id for function in calls if isinstance(function, ast.Name)}


def package_of(name: str) -> str:
    return ".".join(name.split(".")[:2])


KNOWN_MODULES = {dotted(module) for module in MODULES}


def neighbours(path: Path, name_of: Callable[[str], str]) -> set[str]:
    """Modules or packages that a module imports, also for type checking only."""
    used = {name_of(name) for name in imports(tree(path)) if name in KNOWN_MODULES}
    return used - {name_of(dotted(path)), "coterie"}


def project() -> dict[str, Any]:
    text = (ROOT / "pyproject.toml").read_text(encoding="utf-8")
    table: dict[str, Any] = tomllib.loads(text)["project"]
    return table


def loaded_after(statement: str) -> tuple[int, set[str], str]:
    """The exit status of a fresh interpreter, the heavy packages that it loaded, and its output."""
    program = (
        "import sys\n"
        "try:\n"
        f"    {statement}\n"
        "finally:\n"
        "    print('LOADED', *sorted({'ray', 'torch'} & sys.modules.keys()))\n"
    )
    environment = {**os.environ, "PYTHONPATH": str(SRC)}
    done = subprocess.run(
        [sys.executable, "-c", program],
        capture_output=True,
        text=True,
        env=environment,
        cwd=ROOT,
        check=False,
    )
    loaded = done.stdout.rpartition("LOADED")[2].split()
    return done.returncode, set(loaded), done.stdout + done.stderr


def every_module(check: Callable[[Path], None]) -> Callable[[], None]:
    """A test that checks all modules and reports each that fails."""

    def test() -> None:
        broken = {}
        for path in MODULES:
            try:
                check(path)
            except AssertionError as error:
                broken[where(path)] = str(error)
        assert broken == {}

    test.__name__, test.__doc__ = check.__name__, check.__doc__
    return test


@pytest.mark.smoke
@every_module
def test_functions_are_short(path: Path) -> None:
    long = {f.name: num_lines(f) for f in functions(tree(path))}
    assert {name: num for name, num in long.items() if num > MAX_FUNCTION_LINES} == {}


@every_module
def test_argument_lists_are_short(path: Path) -> None:
    counts = {f.name: len(arguments(f)) for f in functions(tree(path))}
    assert {name: num for name, num in counts.items() if num > MAX_ARGUMENTS} == {}


@every_module
def test_functions_are_annotated(path: Path) -> None:
    bare = [
        f.name
        for f in functions(tree(path))
        if f.returns is None or any(a.annotation is None for a in arguments(f))
    ]
    assert bare == []


@every_module
def test_modules_have_docstrings(path: Path) -> None:
    module = tree(path)
    assert ast.get_docstring(module) or not module.body


@every_module
def test_no_failure_is_swallowed(path: Path) -> None:
    handlers = [n for n in nodes(tree(path)) if isinstance(n, ast.ExceptHandler)]
    assert [h.lineno for h in handlers if h.type is None] == [], "bare except"
    silent = [h.lineno for h in handlers if all(is_nothing(statement) for statement in h.body)]
    assert silent == [], "except with nothing done"


@every_module
def test_no_input_is_executed(path: Path) -> None:
    module = tree(path)
    assert called_names(module) & RUNS_TEXT == set()
    # A worker's batches come from a fork of the same process, over a socket that only they hold.
    allowed = {"pickle"} if where(path).endswith("inputs/processes/packing.py") else set()
    assert {name.split(".")[0] for name in imports(module)} & UNPICKLERS == allowed
    assert "torch.load" not in {*imports(module), *attributes(module)}


@every_module
def test_only_transport_reaches_the_network(path: Path) -> None:
    if path.is_relative_to(SRC / "coterie" / "cluster" / "transport"):
        return
    module = tree(path)
    reached = {*imports(module), *attributes(module)}
    # The tracker of memory lies there too, and sends nothing.
    network = r"torch\.distributed\b(?!\._tools\.mem_tracker)|zmq\b"
    # These modules watch or provide the `torch.distributed` of a user's script.
    if re.search(r"adapters/launcher\.py$|scripts/ranks/|torch_internals", where(path)):
        network = r"zmq\b"
    assert [name for name in reached if re.match(network, name)] == []


@pytest.mark.parametrize("name_of", [package_of, str], ids=["packages", "modules"])
def test_imports_have_no_cycles(name_of: Callable[[str], str]) -> None:
    graph: dict[str, set[str]] = {}
    for path in MODULES:
        if dotted(path) != "coterie":  # the front door looks into every package_of
            graph.setdefault(name_of(dotted(path)), set()).update(neighbours(path, name_of))
    graphlib.TopologicalSorter(graph).prepare()  # CycleError names the cycle


@pytest.mark.smoke
@pytest.mark.parametrize("name", TORCH_FREE)
def test_importing_loads_neither_torch_nor_ray(name: str) -> None:
    status, loaded, output = loaded_after(f"import {name}")
    assert status == 0, output
    assert loaded == set()


@every_module
def test_only_timestamps_use_the_wall_clock(path: Path) -> None:
    """The wall clock may jump; waiting and measuring use a monotonic clock."""
    # Restoring a rank compares it with the times of files.
    if where(path).startswith(("coterie/runs/", "coterie/scripts/ranks/restore/")):
        return
    # It compares it with the times of files.
    if where(path) == "coterie/machine/files/content_digests.py":
        return
    # It recognises the timestamps in a job's files.
    if where(path) == "coterie/cluster/workspaces/stored_records.py":
        return
    # These times are stored, and must outlast a reboot.
    stored = ("pause", "changed_scores", "records", "image_cache")
    if where(path).startswith("coterie/pool/") or path.stem in stored:
        return
    read = [
        node.lineno
        for node in nodes(tree(path))
        if isinstance(node, ast.Attribute) and ast.unparse(node) in ("time.time", "time.time_ns")
    ]
    assert read == []


@pytest.mark.smoke
def test_help_answers_without_torch() -> None:
    status, loaded, output = loaded_after(
        "sys.argv = ['coterie', '--help']; from coterie.cli import main; main()"
    )
    assert status == 0, output
    assert "Usage" in output
    assert loaded == set()


def test_submitting_a_job_does_not_import_torch() -> None:
    assert loaded_after("import coterie.pool.submission")[:2] == (0, set())


def test_the_changelog_has_this_version() -> None:
    newest = re.search(r"^## \[(.+?)\]", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)
    assert newest is not None
    version = project()["version"]
    assert newest[1] == ("Unreleased" if ".dev" in version else version)


def test_every_release_groups_its_entries() -> None:
    groups = ["Added", "Changed", "Fixed", "Security", "Upgrading", "Privacy ledgers before 0.17"]
    for path in (ROOT / "CHANGELOG.md", *(ROOT / "changelogs").glob("*.md")):
        for release in path.read_text("utf-8").split("\n## ")[1:]:
            headings = re.findall(r"^### (.+)", release, re.MULTILINE)
            assert headings == [group for group in groups if group in headings]
            assert "\n- " not in release.partition("\n### ")[0]


def test_every_core_dependency_is_pinned() -> None:
    pins = (ROOT / "constraints.txt").read_text().lower()
    names = [re.split(r"[<>=!~\[; ]", line)[0].lower() for line in project()["dependencies"]]
    assert [name for name in names if not re.search(rf"^{name}==", pins, re.MULTILINE)] == []


def test_no_package_is_pinned_twice():
    """Pins that differ make an environment impossible, which CI does not build."""
    text = "".join(path.read_text() for path in ROOT.glob("constraints*.txt"))
    names = [line.partition("==")[0].lower() for line in text.splitlines() if "==" in line]
    assert [name for name in set(names) if names.count(name) > 1] == []


def test_no_test_module_is_imported() -> None:
    """Helpers that several files use belong in tests/support."""
    paths = [path for folder in ("tests", "benchmarks") for path in (ROOT / folder).rglob("*.py")]
    names = {".".join(path.relative_to(ROOT).with_suffix("").parts) for path in paths}
    test_modules = {name for name in names if name.rpartition(".")[2].startswith("test_")}
    found = {
        str(path.relative_to(ROOT)): test_modules.intersection(imports(tree(path)))
        for path in paths
        if re.search(r"(?<!def )\btest_", path.read_text("utf-8"))  # Parsing all files is slow.
    }
    assert {path: imported for path, imported in found.items() if imported} == {}


@pytest.mark.parametrize("folder", ["containers", "grpc_clients", "simulators", "systems", "unity"])
def test_suites_that_ci_does_not_collect_import_existing_names(folder):
    files = (ROOT / "tests" / folder).rglob("*.py")
    for node in (node for path in files for node in nodes(tree(path))):
        if isinstance(node, ast.ImportFrom) and node.module.partition(".")[0] == "coterie":
            names = [alias.name for alias in node.names]
            module = __import__(node.module, fromlist=names)
            assert [name for name in names if not hasattr(module, name)] == []


def test_only_the_loader_opens_pretrained_models() -> None:
    loaders = {"from_pretrained", "load_adapter", "snapshot_download", "hf_hub_download"}

    def is_loader(node: ast.AST) -> bool:
        if isinstance(node, ast.Attribute):
            return node.attr in loaders and isinstance(node.ctx, ast.Load)
        return isinstance(node, ast.alias) and node.name in loaders

    users = [where(path) for path in MODULES if any(map(is_loader, nodes(tree(path))))]
    homes = ("coterie/data/pretrained/", "coterie/data/files/hub_dataset.py")
    assert [name for name in users if not name.startswith(homes)] == []
