"""Printed commands can be pasted into the machine's shell."""

from __future__ import annotations

import shlex
from types import SimpleNamespace

import pytest
from typer.testing import CliRunner

from coterie.cli import app
from coterie.machine.console import shell_commands
from coterie.monitor.summary_table import load_lines


@pytest.mark.parametrize(
    ("folder", "expected"),
    [
        (r"runs\people", r'"runs\people"'),
        (r"C:\Users\O'Brien\我的 数据 & more", '"C:\\Users\\O\'Brien\\我的 数据 & more"'),
        ("收入", "收入"),
        ("a,b", '"a,b"'),
        ("O'Brien's $5", "'O''Brien''s $5'"),
    ],
)
def test_windows_gets_quotes_that_its_shells_understand(monkeypatch, folder, expected):
    monkeypatch.setattr(shell_commands, "sys", SimpleNamespace(platform="win32"))
    line = load_lines({"load_code": ["model = net()"], "folder": folder})[-1]
    assert line.endswith(f"coterie predict {expected}")


def test_a_path_with_a_space_is_one_argument(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "my jobs").mkdir()
    output = CliRunner().invoke(app, ["init", "my jobs/a.yaml"]).output
    assert shlex.split(output.rpartition("with: ")[2]) == ["coterie", "train", "my jobs/a.yaml"]
