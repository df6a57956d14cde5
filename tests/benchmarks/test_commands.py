"""Checks that every benchmark starts, accepts its documented commands and prints its results."""

import argparse
import importlib
import json
import re
import shlex
from collections.abc import Callable
from pathlib import Path

import pytest

from benchmarks import ROOT
from benchmarks.common.report import Results, print_table

FOLDER = ROOT / "benchmarks"
README = (FOLDER / "README.md").read_text()
MANUAL = "".join(
    (ROOT / "docs" / name).read_text() for name in ("benchmarks.md", "measurements.md")
)
NAMES = re.findall(r"^\| `([\w.]+)` \|", README.partition("\n## ")[0], re.MULTILINE)
COMMANDS = re.findall(
    r"^python (?:-m )?benchmarks[./](?!testbed)(\S+?)(?:\.py)?(?: (.*))?$",
    (README + MANUAL).replace("\\\n", ""),
    re.MULTILINE,
)

Run = Callable[..., None]


@pytest.fixture
def run(monkeypatch: pytest.MonkeyPatch) -> Run:
    monkeypatch.chdir(ROOT)
    for setter in ("signal.signal", "torch.set_num_threads", "torch.set_flush_denormal"):
        monkeypatch.setattr(setter, lambda *_: None)

    def run(name: str, *options: str) -> None:
        monkeypatch.setattr("sys.argv", [name, *options])
        module = f"{name}.__main__" if (FOLDER / name).is_dir() else name
        importlib.import_module(f"benchmarks.{module}").main()

    return run


def test_the_readme_lists_every_benchmark() -> None:
    scripts = (path for path in FOLDER.rglob("*.py") if "make_parser(__doc__" in path.read_text())
    modules = (".".join(path.relative_to(FOLDER).with_suffix("").parts) for path in scripts)
    assert {module.removesuffix(".__main__") for module in modules} == {*NAMES}


def test_the_manual_cites_every_benchmark_and_no_other() -> None:
    assert set(re.findall(r"benchmarks[./](?!md\b)([a-z_]+(?:\.(?!py\b)\w+)?)", MANUAL)) == {*NAMES}


@pytest.mark.parametrize("name", NAMES)
def test_help(name: str, run: Run, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as stop:
        run(name, "--help")
    assert stop.value.code == 0
    assert "usage:" in capsys.readouterr().out


@pytest.mark.parametrize(("name", "options"), COMMANDS)
def test_documented_commands_are_accepted(
    name: str, options: str, run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    parse_args = argparse.ArgumentParser.parse_args

    def parse_and_stop(parser: argparse.ArgumentParser) -> None:
        parse_args(parser)
        raise SystemExit("accepted")

    monkeypatch.setattr(argparse.ArgumentParser, "parse_args", parse_and_stop)
    with pytest.raises(SystemExit, match="accepted"):
        run(name, *shlex.split(options))


@pytest.mark.slow
@pytest.mark.parametrize("path", sorted(FOLDER.glob("results/*.json")), ids=lambda path: path.stem)
def test_stored_results_print(path: Path, run: Run, capsys: pytest.CaptureFixture[str]) -> None:
    (name,) = (name for name in NAMES if name.rpartition(".")[2] == path.stem.partition(".")[0])
    run(name, "--show", str(path))
    assert "| runs |" in capsys.readouterr().out


def test_a_table_counts_failed_measurements(capsys: pytest.CaptureFixture[str]) -> None:
    rows = [{"arm": "a", "s": 1.0}, {"arm": "a", "s": 3.0}, {"arm": "a", "s": None}, {"arm": "b"}]
    print_table("Times", rows, "arm")
    lines = capsys.readouterr().out.splitlines()
    assert lines[-2:] == ["| a | 3 | 2 (1, 3), 1 missing |", "| b | 1 | - |"]


def test_results_of_another_commit_are_not_continued(tmp_path: Path) -> None:
    (path := tmp_path / "old.json").write_text(json.dumps({"about": {"commit": "0"}}))
    with pytest.raises(SystemExit, match="another commit"):
        Results(argparse.Namespace(results=path, show=None), [])
