"""Reads the code blocks of the manual, and runs its commands."""

from __future__ import annotations

import re
import shlex
from dataclasses import dataclass
from pathlib import Path

from typer.testing import CliRunner

from coterie.cli import app

ROOT = Path(__file__).resolve().parents[2]
DOCS, SOURCES, EXAMPLES = ROOT / "docs", ROOT / "src" / "coterie", ROOT / "examples"
BLOCK = re.compile(r"^```(\S*)\n(.*?)^```", re.MULTILINE | re.DOTALL)
TUTORIAL = re.compile(r"^## Tutorial: .*?(?=^## |\Z)", re.MULTILINE | re.DOTALL)


@dataclass(frozen=True)
class Tutorial:
    """A section `## Tutorial: ...` of a page. The functions below accept it in place of a page."""

    name: str
    index: int = 0

    def read_text(self, encoding: str = "utf-8") -> str:
        return TUTORIAL.findall((DOCS / self.name).read_text(encoding))[self.index]


# Each key names a test of tests/libraries/test_tutorials.py.
TUTORIALS = {
    "trainer_script": Tutorial("scripts.md"),
    "pytorch_script": Tutorial("own-loop.md"),
    "second_machine": Tutorial("machines.md"),
    "fine_tuning": Tutorial("fine-tuning.md"),
    "rewards": Tutorial("post-training.md"),
    "split_model": Tutorial("large-models.md"),
    "tables": Tutorial("tables-and-images.md"),
    "images": Tutorial("tables-and-images.md", index=1),
    "batch_inference": Tutorial("predict.md"),
    "pool": Tutorial("pool.md"),
    "reinforcement": Tutorial("reinforcement.md"),
    "federation": Tutorial("federations.md"),
}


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
