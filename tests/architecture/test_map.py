"""The architecture page names only files, classes and functions that exist."""

import ast
import re

from tests.support.source_tree import ROOT, SRC, tree

PAGE = ROOT / "ARCHITECTURE.md"


def exists(file, name):
    path = SRC / "coterie" / file
    if not path.is_file():
        return False
    node = tree(path)
    for part in filter(None, name.split(".")):
        found = [each for each in node.body if part in defined_names(each)]
        if not found:
            return False
        node = found[0]
    return True


def defined_names(node):
    if isinstance(node, ast.Assign):
        return [ast.unparse(target) for target in node.targets]
    return [getattr(node, "name", None)]


def test_the_page_names_only_existing_code():
    named = set(re.findall(r"`([\w/]+\.py):?([^`]*)`", PAGE.read_text(encoding="utf-8")))
    assert ("training/learner.py", "ModelLearner.apply_gradient") in named
    assert sorted(each for each in named if not exists(*each)) == []


def test_a_missing_method_is_noticed():
    assert not exists("training/learner.py", "ModelLearner.nothing")
