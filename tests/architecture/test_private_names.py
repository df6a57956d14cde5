"""Every private name of another library in the source is hidden by a test."""

import ast
import functools
import re

import pytest

from tests.support.private_names import CORE, LIBRARIES, OVERRIDES, REQUIRED_EARLIER
from tests.support.source_tree import MODULES, dotted, imports, nodes, tree

PATHS = {dotted(path): path for path in MODULES}
PRIVATE = re.compile(r"(?<![^.:])_[a-zA-Z]\w*")  # one part of a dotted name
# Python, IPython or Weights & Biases document these, in spite of their underscore.
DOCUMENTED = {
    *("_asdict", "_fields", "_make", "_replace", "_exit", "_getframe", "_current_frames"),
    *("_fields_", "_repr_png_", "_timestamp", "_winapi"),
}
# These only look as if they belonged to a library.
OWN = {
    *("_coterie_weight", "_lightning", "_inner"),  # attributes of other modules' objects
    *("_contact", "_hand_over", "_ping", "_tell"),  # methods that LinkService calls by name
    *("_coterie", "_tcp", "_x"),  # parts of mDNS names and of Excel's escapes
    # Spark gives these names to files and columns.
    *("_SUCCESS", "_committed_", "_started_", "_delta_log", "_spark_metadata", "_temporary", "_c"),
}
AFFIX_METHODS = {"startswith", "endswith", "removeprefix", "removesuffix"}


def is_self(node):
    return isinstance(node, ast.Name) and node.id in ("self", "cls")


def definitions(root):
    for node in nodes(root):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            yield node.name
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            yield node.id
        elif isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store):
            yield node.attr if is_self(node.value) else ""


@functools.cache
def inherited(root):
    """Return the names in the modules that define the base classes of a module's classes."""
    classes = [node for node in root.body if isinstance(node, ast.ClassDef)]
    bases = {re.match(r"\w*", ast.unparse(base))[0] for each in classes for base in each.bases}
    homes = {
        tree(PATHS[node.module])
        for node in root.body
        if isinstance(node, ast.ImportFrom) and node.module in PATHS
        if bases & {alias.name for alias in node.names}
    }
    return {name for home in homes for name in (*definitions(home), *inherited(home))}


@functools.cache
def all_reads():
    found = (node for path in MODULES for node in nodes(tree(path)))
    reads = (n for n in found if isinstance(getattr(n, "ctx", None), ast.Load))
    return {getattr(node, "attr", None) or getattr(node, "id", "") for node in reads}


def foreign_names(root):
    """Return the private names that a module mentions, but that it and its bases do not define."""
    used = {name for name in imports(root) if not name.startswith("coterie.")}
    overridden = set()
    affixes = set()
    for node in nodes(root):  # A node comes before its children.
        if isinstance(node, ast.Attribute):
            used.add(node.attr)
            if isinstance(node.value, ast.Call) and getattr(node.value.func, "id", "") == "super":
                overridden.add(node.attr)
        elif isinstance(node, ast.keyword):
            used.add(node.arg or "")
        elif isinstance(node, ast.Constant):
            if isinstance(node.value, str) and " " not in node.value and node not in affixes:
                used.add(node.value)
        elif isinstance(node, ast.JoinedStr):
            affixes.update(node.values[1:])
        elif isinstance(node, ast.Call) and getattr(node.func, "attr", "") in AFFIX_METHODS:
            affixes.update(child for each in node.args for child in ast.walk(each))
        elif isinstance(node, ast.ClassDef):  # Only a library can use a member that we never read.
            plain = (each for each in node.body if not getattr(each, "decorator_list", ()))
            members = (getattr(each, "targets", [each])[0] for each in plain)
            names = {getattr(each, "name", getattr(each, "id", "")) for each in members}
            used |= names
            overridden |= {name for name in names if name[:1] == "_" and name not in all_reads()}
    private = {part for name in used if "_" in name for part in PRIVATE.findall(name)} - DOCUMENTED
    if not private:
        return set()
    defined = [*definitions(root)]
    own = {name for name in private if defined.count(name) > (name in overridden)}
    return private - own - inherited(root) - OWN


@pytest.mark.smoke
def test_a_test_hides_each_private_name():
    covered = {
        (f"coterie.{uses.module}", name)
        for uses in (*CORE, *LIBRARIES, *REQUIRED_EARLIER, OVERRIDES)
        for name in f"{uses.fallbacks} {uses.errors}".split()
    }
    found = {(module, name) for module in PATHS for name in foreign_names(tree(PATHS[module]))}
    assert not (new := sorted(found - covered)), (
        f"{new}: Use a public name. Otherwise, add a fallback or look the name up with "
        "machine/dependencies/private_names.py, and list it in tests/support/private_names.py."
    )


@pytest.mark.parametrize(
    "source",
    [
        "trainer.loop._new_name",
        "trainer._new_name = 1",
        "getattr(trainer, '_new_name', None)",
        "getattr(node, f'_new_name{suffix}')",
        "vars(function).update(_new_name=True)",
        "from torch._new_name import function",
        "from torch import _new_name",
        "library.patch(package, 'loops._new_name.run', run)",
        "class Net(Module):\n def _new_name(self): ...",
        "class Net(Module):\n def _new_name(self): super()._new_name()",
        "class Net(Module):\n _new_name = False",
        "class Net(Module):\n def run(self): return self._new_name",
    ],
)
def test_each_kind_of_use_is_found(source):
    assert foreign_names(ast.parse(source)) == {"_new_name"}
