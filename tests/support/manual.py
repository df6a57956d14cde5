"""Reads the code blocks of the manual, and runs its commands."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

from typer.testing import CliRunner

from coterie.cli import app

ROOT = Path(__file__).resolve().parents[2]
DOCS, SOURCES, EXAMPLES = ROOT / "docs", ROOT / "src" / "coterie", ROOT / "examples"
BLOCK = re.compile(r"^```(\S*)\n(.*?)^```", re.MULTILINE | re.DOTALL)


def blocks(page, language):
    return [text for name, text in BLOCK.findall(page.read_text()) if name == language]


def invoke(command):
    """Run a `coterie` command line in this process, and return what it prints."""
    result = CliRunner().invoke(
        app, shlex.split(command, comments=True)[1:], env={"COLUMNS": "120"}
    )
    assert result.exit_code == 0, result.output[-2000:]
    return result.stdout


def save_files(page):
    for _, text in BLOCK.findall(page.read_text()):
        if name := re.match(r"# (\w+\.\w+)\n", text):
            Path(name[1]).write_text(text)
