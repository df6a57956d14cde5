"""Names resolve to the user's code, or to errors of one line."""

from __future__ import annotations

import itertools
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from coterie.config.job import CallableRef
from coterie.errors import JobError, quoted
from coterie.tasks.building.references import instantiate, resolve

_numbers = itertools.count()
Write = Callable[[str], str]


@pytest.fixture
def write(tmp_path: Path) -> Iterator[Write]:
    """Writes a module with a unique name; sys.path is restored afterwards."""
    path_before, modules_before = list(sys.path), set(sys.modules)

    def write(source: str) -> str:
        name = f"mine_{next(_numbers)}"
        (tmp_path / f"{name}.py").write_text(source)
        return name

    yield write
    sys.path[:] = path_before
    for name in set(sys.modules) - modules_before:
        del sys.modules[name]


def test_finds_a_function_of_the_folder(write: Write, tmp_path: Path) -> None:
    name = write("def two(): return 2")
    assert resolve(CallableRef(call=f"{name}:two"), tmp_path)() == 2


def test_follows_dots_into_classes(write: Write, tmp_path: Path) -> None:
    name = write("class Net:\n    @classmethod\n    def small(cls): return cls")
    assert instantiate(CallableRef(call=f"{name}:Net.small"), tmp_path).__name__ == "Net"


def test_a_neighbour_may_be_imported_later(write: Write, tmp_path: Path) -> None:
    neighbour = write("VALUE = 7")
    name = write(f"def late():\n    from {neighbour} import VALUE\n    return VALUE")
    assert instantiate(CallableRef(call=f"{name}:late"), tmp_path) == 7


def test_the_folder_wins_although_it_follows_the_installed_packages(write, tmp_path):
    """The working folder of an agent stands there, as does a project that pip has linked."""
    neighbour = write("VALUE = 'own'")
    name = write(f"from {neighbour} import VALUE\ndef value(): return VALUE")
    (installed := tmp_path / "site-packages").mkdir()
    (installed / f"{neighbour}.py").write_text("VALUE = 'installed'")
    sys.path += [str(installed), str(tmp_path.resolve())]
    assert instantiate(CallableRef(call=f"{name}:value"), tmp_path) == "own"


def test_passes_positional_and_named_arguments(write: Write, tmp_path: Path) -> None:
    name = write("def pair(a, b): return a, b")
    assert instantiate(CallableRef(call=f"{name}:pair", kwargs={"b": 2}), tmp_path, 1) == (1, 2)


@pytest.mark.parametrize(
    ("source", "attribute", "words"),
    [
        ("def net(): ...", "nett", "there is no 'nett'. Did you mean net?"),
        ("SIZE = 3", "SIZE", "is not callable, but is 3"),
        ("import no_such_thing", "net", "ModuleNotFoundError: No module named 'no_such_thing'"),
        ("1 / 0", "net", "ZeroDivisionError: division by zero"),
        ("def net(:", "net", "SyntaxError"),
        ("raise SystemExit(2)", "net", "SystemExit: 2"),
    ],
)
def test_unresolved_names_are_refused(
    write: Write, tmp_path: Path, source: str, attribute: str, words: str
) -> None:
    name = write(source)
    with pytest.raises(JobError) as refusal:
        resolve(CallableRef(call=f"{name}:{attribute}"), tmp_path)
    assert words in str(refusal.value)
    assert "\n" not in str(refusal.value)


@pytest.mark.parametrize("module", ["nowhere_at_all", "nowhere_at_all.inside", "json.nowhere"])
def test_the_error_names_the_folder_of_a_missing_module(
    write: Write, tmp_path: Path, module: str
) -> None:
    with pytest.raises(JobError, match=f"The module {module} is neither in {tmp_path}"):
        resolve(CallableRef(call=f"{module}:f"), tmp_path)


def test_another_module_of_the_same_name_is_refused(write: Write, tmp_path: Path) -> None:
    (tmp_path / "json.py").write_text("def mine(): ...")
    with pytest.raises(JobError, match="Rename your module"):
        resolve(CallableRef(call="json:loads"), tmp_path)


@pytest.mark.parametrize(
    ("kwargs", "words"),
    [
        ({"widht": 3}, "'widht'"),
        ({}, "'width'"),
        ({"width": 0}, "ValueError: no room"),
        ({"width": -1}, "say it so"),
    ],
)
def test_failing_calls_are_quoted(
    write: Write, tmp_path: Path, kwargs: dict[str, int], words: str
) -> None:
    name = write(
        "from coterie.errors import JobError\n"
        "def net(width):\n"
        "    if width < 0: raise JobError('say it so')\n"
        "    if not width: raise ValueError('no\\nroom')\n"
    )
    with pytest.raises(JobError) as refusal:
        instantiate(CallableRef(call=f"{name}:net", kwargs=kwargs), tmp_path)
    assert words in str(refusal.value)
    assert "\n" not in str(refusal.value)


def test_our_own_errors_pass_unchanged(write: Write, tmp_path: Path) -> None:
    name = write("from coterie.errors import JobError\ndef f(): raise JobError('as it is')")
    with pytest.raises(JobError, match=r"^as it is$"):
        instantiate(CallableRef(call=f"{name}:f"), tmp_path)


def test_a_quoted_error_is_one_line() -> None:
    assert quoted(KeyError("a\nb")) == r"KeyError: 'a\nb'"


def test_a_number_in_quotes_names_its_key(tmp_path: Path) -> None:
    ref = CallableRef(call="torch.optim:SGD", kwargs={"lr": "1e-1"})
    with pytest.raises(JobError, match="`lr` must be a number, but is the text '1e-1'"):
        instantiate(ref, tmp_path, [])
    required = CallableRef(call="torch.nn:Linear", kwargs={"in_features": "4", "out_features": 2})
    with pytest.raises(JobError, match="Write in_features without quotes"):
        instantiate(required, tmp_path)
