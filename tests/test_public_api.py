"""The manual and the examples use only the names that `docs/reference/api.md` makes public."""

from __future__ import annotations

import pkgutil
import re

import pytest

import coterie
from coterie import knowledge, sync
from tests.support.manual import DOCS, EXAMPLES, ROOT, SOURCES

API = DOCS / "reference" / "api.md"
# The look-behind skips file names, such as `~/.coterie.json`.
DOTTED_NAME = re.compile(r"(?<![\w./-])coterie(?:\.[A-Za-z_]\w*)*[.:][A-Za-z_]\w*")
IMPORT = re.compile(r"from (coterie[\w.]*) import (\([^)]*\)|[\w, ]+)")


def names_in(path):
    text = path.read_text("utf-8")
    names = {name.replace(":", ".") for name in DOTTED_NAME.findall(text)}
    for module, imported in IMPORT.findall(text):
        for name in re.findall(r"(\w+)(?: as \w+)?", imported):
            names.add(f"{module}.{name}")
            # After `from coterie.tasks import digits`, the code goes on to use `digits.model`.
            if (SOURCES.parent / module.replace(".", "/") / f"{name}.py").exists():
                used = re.findall(rf"(?<![\w./-]){name}\.(\w+)[(,)}}]", text)
                names.update(f"{module}.{name}.{each}" for each in used)
    return names


def resolves(name):
    try:
        pkgutil.resolve_name(name)
    except AttributeError:
        # A module that needs an extra, such as Ray, cannot be imported here.
        module, _, function = name.rpartition(".")
        path = SOURCES.parent / f"{module.replace('.', '/')}.py"
        return path.exists() and f"\ndef {function}(" in path.read_text("utf-8")
    return True


@pytest.mark.slow
def test_every_name_in_the_manual_and_the_examples_is_public_and_resolves():
    public = names_in(API)
    modules = {name[: dot.start()] for name in public for dot in re.finditer(r"\.", name)}
    files = [*ROOT.glob("README*.md"), *DOCS.rglob("*.md")]
    files += [path for path in EXAMPLES.rglob("*") if path.suffix in (".md", ".py", ".yaml")]
    unlisted = [
        f"{path.relative_to(ROOT)}: {name}"
        for path in files
        for name in sorted(names_in(path) - public - modules)
    ]
    assert unlisted == [], "Use a public name, or add this one to API in docs/generate.py."
    assert [name for name in sorted(public) if not resolves(name)] == []


def test_the_exported_names_are_public():
    exported = {f"coterie.{name}" for name in coterie.__all__}
    exported |= {f"coterie.knowledge.{name}" for name in knowledge.__all__}
    assert exported - names_in(API) == {"coterie.__version__"}


def test_the_classes_of_all_strategies_are_exported():
    assert {name: getattr(sync, name) for name in sync.TRANSFORMS} == sync.TRANSFORMS
