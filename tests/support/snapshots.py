"""Describes the code on which a test has passed, and decides whether a change voids that pass.

CONTRIBUTING.md states the rule. `.ci/parts` imports this module without any installed library.
"""

import ast
import functools
import hashlib
import json
import os
import re
import subprocess
from dataclasses import dataclass
from fnmatch import fnmatch
from pathlib import Path

HISTORY_FILE = Path(
    os.environ.get("TEST_HISTORY") or Path.home() / ".cache/coterie-tests/history.sqlite"
)
SNAPSHOTS_FOLDER = HISTORY_FILE.with_suffix(".snapshots")
PASSES_FILE = Path(__file__).resolve().parents[2] / ".ci" / "passed.json"
VERSION = re.compile(rb'^version = "(.*)"', re.MULTILINE)
# `make release` repeats the checks that read these files.
NOT_CODE = ("docs/*", "benchmarks/results/*", ".ci/passed.json", ".github/*", "*README*.md")
# These files decide which cases a part runs, but not what a case does.
RECORDS = ("tests/costs.tsv", "tests/reach.tsv")
# These parts run examples of the manual in environments that `make release` does not build.
PAGES_OF_PARTS = {"ray": "docs/guides/ray.md", "unity": "docs/guides/environments.md"}
ARCHITECTURES_INPUTS = (
    *("src/coterie/llm/*", "src/coterie/shards/*", "src/coterie/stages/*"),
    *("constraints.txt", "constraints-libraries.txt", "tests/libraries/test_all_architectures.py"),
    *(f"tests/libraries/{name}.py" for name in ("architectures", "families", "family_checks")),
)
FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef)
CONTAINERS = (ast.Module, ast.ClassDef)


@dataclass(frozen=True)
class Change:
    """The difference between two snapshots."""

    voids_everything: bool = False
    test_modules: frozenset[str] = frozenset()
    sources: frozenset[str] = frozenset()  # Only the bodies of their functions differ.

    def voids(self, test_module, reached_sources):
        """Return whether a case must run again. An empty reach means that it is unknown."""
        if self.voids_everything or test_module in self.test_modules:
            return True
        if not reached_sources:
            return bool(self.sources)
        return bool(self.sources & reached_sources)


def compare(old, new, recorded_sources):
    """Return the change between two snapshots, given the source files that any record names."""
    test_modules = set()
    sources = set()
    for name in (old.keys() | new.keys()) - {*RECORDS}:
        if old.get(name) == new.get(name):
            continue
        has_same_outline = name in old and name in new and old[name][0] == new[name][0]
        if _is_test_module(name):
            test_modules.add(name)
        elif has_same_outline and name in recorded_sources:
            sources.add(name)
        else:
            return Change(voids_everything=True)
    return Change(False, frozenset(test_modules), frozenset(sources))


def take(part):
    """Return the digests of the outline and of the whole of each file on which a part depends."""
    names = _list_files() + _list_files("--others", "--exclude-standard", "*.py")
    return {
        name: _digests(name, Path(name).read_bytes())
        for name in sorted(names)
        if _is_input(name, part) and Path(name).is_file()
    }


def name_of(snapshot):
    return _digest(json.dumps(snapshot).encode())


def save(snapshot):
    SNAPSHOTS_FOLDER.mkdir(parents=True, exist_ok=True)
    unfinished = SNAPSHOTS_FOLDER / f"{os.getpid()}.tmp"
    unfinished.write_text(json.dumps(snapshot), "utf-8")
    unfinished.replace(SNAPSHOTS_FOLDER / name_of(snapshot))


def load(name):
    """Return a saved snapshot, or None if this machine does not have it."""
    path = SNAPSHOTS_FOLDER / name
    return json.loads(path.read_text("utf-8")) if path.is_file() else None


def read_passes():
    """Return the record of each part's last pass, on whichever machine that was."""
    return json.loads(PASSES_FILE.read_text("utf-8")) if PASSES_FILE.exists() else {}


def _list_files(*options):
    output = subprocess.check_output(["git", "ls-files", "-z", *options], encoding="utf-8")
    return output.split("\0")


def _is_input(name, part):
    if part == "architectures":
        return any(fnmatch(name, pattern) for pattern in ARCHITECTURES_INPUTS)
    if name == PAGES_OF_PARTS.get(part) or _is_stored(name):
        return True
    if "/" not in name and name.endswith(".md"):
        return False
    return not any(fnmatch(name, pattern) for pattern in NOT_CODE)


def _is_stored(name):
    """Stored runs identify their code by its bytes."""
    return name.startswith("tests/compat/version_")


def _is_test_module(name):
    is_shared = _is_stored(name) or name.startswith("tests/support/")
    return name.startswith("tests/") and fnmatch(Path(name).name, "test_*.py") and not is_shared


def _digest(content):
    return hashlib.sha256(content).hexdigest()[:16]


@functools.cache
def _digests(name, content):
    if name == "pyproject.toml":
        content = VERSION.sub(b"", content, count=1)
    if not name.endswith(".py") or _is_stored(name):
        return [_digest(content)] * 2
    try:
        module = ast.parse(content)
    except (SyntaxError, ValueError):
        return [_digest(content)] * 2
    bodies = []
    # The docstrings of an example's tools become a part of the model's prompt.
    outline = _serialize(module, bodies, keeps_function_docs=name.startswith("examples/"))
    whole = _digest("\n".join([outline, *bodies]).encode())
    if name.startswith("src/"):
        return [_digest(outline.encode()), whole]
    return [whole, whole]


def _serialize(node, bodies, keeps_function_docs):
    """Return a syntax tree as text without docstrings, and move its functions' bodies to a list.

    Unlike `ast.dump`, this leaves out the empty fields that new versions of Python add.
    """
    if isinstance(node, list):
        return f"[{','.join([_serialize(each, bodies, keeps_function_docs) for each in node])}]"
    if not isinstance(node, ast.AST):
        return ascii(node)
    is_function = isinstance(node, FUNCTIONS)
    may_drop = isinstance(node, CONTAINERS) or (is_function and not keeps_function_docs)
    if may_drop and ast.get_docstring(node, clean=False) is not None:
        del node.body[0]
    if isinstance(node, ast.JoinedStr):  # Early releases of Python 3.12 add empty strings.
        node.values = [each for each in node.values if each.value != ""]
    fields = []
    for name in node._fields:
        value = getattr(node, name)
        if is_function and name == "body":
            inner = []
            bodies.append("".join([_serialize(value, inner, keeps_function_docs), *inner]))
        elif value is not None and value != []:
            fields.append(f"{name}={_serialize(value, bodies, keeps_function_docs)}")
    return f"{type(node).__name__}({','.join(fields)})"
