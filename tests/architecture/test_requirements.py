"""What can be checked of the requirements without installing them; `.ci/versions` does the rest."""

import re
import runpy
import sys
from collections import defaultdict

from packaging.requirements import Requirement

from coterie.config.installed import EXTRAS, NEED_PYTHON_3_14
from tests.support.source_tree import MODULES, ROOT, imports, tree

VERSIONS = runpy.run_path(str(ROOT / ".ci" / "versions"))
PROJECT = VERSIONS["read_project"]()
DISTRIBUTIONS = {"yaml": "pyyaml", "zmq": "pyzmq"} | {key: each[0] for key, each in EXTRAS.items()}
# For each of these modules, the requirement that installs it and decides its version.
INSTALLED_BY = {
    "google": "protobuf",
    "jinja2": "transformers",
    "pydantic_core": "pydantic",
    "referencing": "jsonschema",
    "tokenizers": "transformers",
}
INSTALLED_BY_USERS = {"IPython"}  # Only a notebook leads to it.


def requirements():
    """Return what users install: the dependencies, and the extras that are not for developers."""
    extras = PROJECT["optional-dependencies"]
    texts = [text for name in extras.keys() - {"dev", "docs"} for text in extras[name]]
    parsed = map(Requirement, [*PROJECT["dependencies"], *texts])
    return [each for each in parsed if each.name != "coterie"]


def test_every_imported_library_is_required():
    imported = {name.partition(".")[0] for path in MODULES for name in imports(tree(path))}
    libraries = imported - sys.stdlib_module_names - INSTALLED_BY_USERS - {"coterie"}
    needed = {(DISTRIBUTIONS | INSTALLED_BY).get(name, name) for name in libraries}
    assert needed - {each.name for each in requirements()} == set()


def test_every_library_has_one_lower_bound():
    """Of two different bounds, only the higher one could be tested."""
    bounds = defaultdict(list)
    for each in requirements():
        bounds[each.name].append({s.version for s in each.specifier if s.operator == ">="})
    wrong = [
        name for name, found in bounds.items() if not all(found) or len(set().union(*found)) > 1
    ]
    assert wrong == []


def test_errors_know_the_packages_that_newer_pythons_lack():
    marked = {each.name for each in requirements() if "python_version" in str(each.marker)}
    assert marked == {DISTRIBUTIONS[name] for name in NEED_PYTHON_3_14}


def test_the_classifiers_begin_with_the_oldest_python():
    assert PROJECT["requires-python"] == f">={VERSIONS['python_versions'](PROJECT)[0]}"


def test_the_selection_for_other_versions_names_existing_tests():
    for selected in [
        *VERSIONS["selected_tests"](*VERSIONS["OLDEST_TESTS"]),
        *VERSIONS["GPU_TESTS"],
    ]:
        path, *names = selected.partition("[")[0].split("::")
        assert (ROOT / path).exists(), selected
        for name in names:
            text = (ROOT / path).read_text("utf-8")
            assert re.search(rf"\b(def|class) {name}\b", text), selected


def test_nothing_installs_coterie_by_name():
    """That name on PyPI is not ours. A folder, a wheel or `coterie @ URL` is safe."""
    with_extras = r"coterie\[[^]]*\](?! ?@)"
    in_command = (
        r"\b(pip[3x]?|uv|uv tool) (install|add) ([^\s`&;#]+ )*['\"]?coterie(?![-\w./[]| ?@)"
    )
    paths = [*ROOT.glob("Containerfile*"), *ROOT.glob("README*")]
    for folder in ("src/coterie", "examples", "docs"):
        suffixes = (".py", ".md", ".yaml", ".sh", ".html", ".ipynb", ".txt")
        paths += [path for path in (ROOT / folder).rglob("*") if path.suffix in suffixes]
    found = [
        f"{path.relative_to(ROOT)}: {line.strip()}"
        for path in paths
        for line in path.read_text("utf-8").splitlines()
        if "coterie" in line and re.search(f"{with_extras}|{in_command}", line)
    ]
    assert found == []
