"""Check the manual against the code: links, commands, job files, outputs and tutorials.

`make doctests` runs the `>>>` examples, and `make docs` checks the site. In a `console` block, the
lines after `$ coterie ...` are its output; `UPDATE_DOCS=1 pytest tests/test_docs.py` rewrites them.
A block whose first line is a comment such as `# train.py` is a file that the reader saves.
"""

from __future__ import annotations

import ast
import importlib
import json
import os
import re
import runpy
import shlex
import sys
from itertools import dropwhile
from pathlib import Path

import pytest
import torch
import typer
import yaml
from safetensors.torch import load_file
from torch import nn

import coterie
from coterie.cli import app
from coterie.config.cluster import load_cluster
from coterie.config.guest_data import GuestDataFile
from coterie.config.job import load_job
from tests.support.manual import (
    BLOCK,
    DOCS,
    EXAMPLES,
    ROOT,
    SOURCES,
    TUTORIAL,
    TUTORIALS,
    Tutorial,
    blocks,
    invoke,
    save_files,
)

PAGES = [*DOCS.rglob("*.md"), *ROOT.glob("*.md"), *ROOT.glob("changelogs/*.md")]
PAGES = sorted([*PAGES, ROOT / "benchmarks" / "README.md"])
OTHER_PROGRAMS = {"cd", "curl", "docker", "git", "kubectl", "nox", "pip", "python", "sbatch", "sky"}
OTHER_PROGRAMS |= {"export", "llama-cli", "lm_eval", "loginctl", "ollama", "ssh", "systemctl"}
MAX_WORDS = 38_000
MAX_README_WORDS = 900
# Coterie's processes pass these to each other. MODULES is a constant.
INTERNAL_VARIABLES = """
    GIVEN_VARIABLES NODE_COPY NODE_LOCATION
    AGENT_IDENTITY BACKUP_MODELS BEGAN_S FOLDER FOUND_DEVICES INTERFACES KEPT_TABLES LENT_GPU LINK
    LOAN MEMORY_BYTES MODULES ON_POOL_MACHINE PAIRING_PORT RELAUNCH_FILE RELAUNCH_KEY RUN_ADDRESSES
    AWAITED_FILE JOB_CACHE RESERVATION_PORT SECRETS SPLIT_FILE UMASK VISIT WITHHOLDS_MODELS
    GROUP_BEGAN_S LATE_VARIABLES QUEUED_AS REQUIRED_VARIABLES WATCH WATCH_FILTER WATCH_READS
    WATCH_VARIABLES
"""
MINIMAL_JOB = {
    "name": "x",
    "task": {"model": "mine:net", "train": "mine:train", "test": "mine:test"},
    "optimizer": "torch.optim:SGD",
    "batch": 64,
    "until": {"steps": 1},
}


def pages_with(language):
    pages = [page for page in PAGES if blocks(page, language)]
    return pytest.mark.parametrize("page", pages, ids=lambda page: str(page.relative_to(ROOT)))


def without_blocks(page):
    return BLOCK.sub("", page.read_text())


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """Work in an empty folder, and afterwards forget the modules that were imported from it."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    yield tmp_path
    for path in tmp_path.rglob("*.py"):
        sys.modules.pop(path.stem, None)


# -- Links and generated pages ---------------------------------------------------------------------


def is_broken(link, folder, page=None):
    path, _, anchor = link.partition("#")
    target = folder / path if path else page
    if not anchor or not target.exists():
        return not target.exists()
    headings = re.findall(r"^#+ (.*)$", without_blocks(target), flags=re.MULTILINE)
    return anchor not in {re.sub(r"[^\w\- ]", "", h.lower()).replace(" ", "-") for h in headings}


def test_links_between_plain_files_work():
    broken = [
        (page.name, link)
        for page in PAGES
        for link in re.findall(r"\]\(([^):\s]+)\)", without_blocks(page))
        if is_broken(link, page.parent, page)
    ]
    assert broken == []


def test_pages_that_other_files_mention_exist():
    files = [path for path in ROOT.iterdir() if path.is_file()]
    for name in ("src", "tests", "examples", "benchmarks"):
        files += [path for path in (ROOT / name).rglob("*") if path.suffix in (".py", ".yaml")]
    page = re.compile(r"\b(?:docs/[\w/-]+|ARCHITECTURE)\.md(?:#[\w-]+)?")
    mentions = {
        (path.name, link)
        for path in files
        for link in page.findall(path.read_text(errors="replace"))
    }
    assert ("pyproject.toml", "ARCHITECTURE.md#dependencies") in mentions
    assert [(name, link) for name, link in mentions if is_broken(link, ROOT)] == []


@pytest.mark.parametrize("name", ["CONTRIBUTING.md", "ARCHITECTURE.md"])
def test_developer_pages_name_every_package_and_only_existing_paths(name):
    paths = set(re.findall(r"`(\w+/[\w./]*)`", (ROOT / name).read_text()))
    assert {f"{path.parent.name}/" for path in SOURCES.glob("*/__init__.py")} <= paths
    paths.discard("build/docs")
    assert [p for p in paths if not ((ROOT / p).exists() or (SOURCES / p).exists())] == []


def test_the_installation_page_names_every_extra():
    extras = (ROOT / "pyproject.toml").read_text().split("optional-dependencies]")[1]
    names = re.findall(r"^(\w+) = ", extras.split("\n[")[0], flags=re.MULTILINE)
    assert "demo" in names
    assert [name for name in names if f"`{name}`" not in (DOCS / "install.md").read_text()] == []


def test_the_reference_is_up_to_date():
    generator = runpy.run_path(str(DOCS / "generate.py"))
    pages = {name: generator["render"](name) for name in generator["PAGES"]}
    stale = [name for name in pages if pages[name] != (DOCS / "reference" / name).read_text()]
    assert not stale, "Run `make docs` and commit the result."


def test_the_reference_lists_the_variables_of_the_source():
    name = re.compile(r"COTERIE_(DASHBOARD|[A-Z_]+)")  # The dashboard's names are composed.
    files = [*SOURCES.rglob("*.py"), *SOURCES.rglob("*.sh")]
    used = {each for path in files for each in name.findall(path.read_text("utf-8"))}
    listed = name.findall((DOCS / "reference" / "environment.md").read_text("utf-8"))
    assert used - set(INTERNAL_VARIABLES.split()) == set(listed)


def test_the_manual_is_short():
    notice = runpy.run_path(str(DOCS / "generate.py"))["NOTICE"]
    pages = set(DOCS.rglob("*.md")) - {DOCS / "reference" / "models.md"}
    texts = [page.read_text("utf-8") for page in pages]
    num_words = sum(len(text.split()) for text in texts if not text.startswith(notice))
    assert num_words <= MAX_WORDS, "Cut topics or repetition from the manual."


def test_the_readme_is_short():
    num_words = len((ROOT / "README.md").read_text("utf-8").split())
    assert num_words <= MAX_README_WORDS, "Move topics from the README to the manual."


# -- Commands, files and snippets ------------------------------------------------------------------


@pytest.mark.smoke
@pages_with("sh")
def test_commands_are_valid(page):
    targets = re.findall(r"^([\w-]+):", (ROOT / "Makefile").read_text(), flags=re.MULTILINE)
    root_command = typer.main.get_command(app)
    root = root_command.make_context("coterie", [], resilient_parsing=True)
    for line in "".join(blocks(page, "sh")).splitlines():
        words = shlex.split(line, comments=True)
        paths = [word for word in words if re.match(r"(examples|benchmarks|tests)/", word)]
        assert [path for path in paths if not (ROOT / path).exists()] == [], line
        program, *words = dropwhile(re.compile(r"[A-Z_]+=").match, words)
        if program == "make":
            assert set(words) <= set(targets), line
        elif program == "coterie":
            command = root_command
            while words and words[0] in getattr(command, "commands", {}):
                command = command.commands[words.pop(0)]
            assert command is not root_command, line
            command.make_context(command.name, words, root)  # raises for unknown options
        else:
            assert program in OTHER_PROGRAMS, line


@pages_with("console")
def test_shown_outputs_are_real(page, folder):
    (folder / "examples").symlink_to(EXAMPLES)
    for block in blocks(page, "console"):
        prompt = block.splitlines()[0]
        command, _, num_lines = prompt.removeprefix("$ ").partition(" | head -n ")
        lines = [prompt, *invoke(command).splitlines()[: int(num_lines) if num_lines else None]]
        if os.environ.get("UPDATE_DOCS"):
            page.write_text(page.read_text().replace(block, "\n".join(lines) + "\n"))
        else:
            assert block.splitlines() == lines


@pages_with("yaml")
def test_yaml_files_are_valid(page, tmp_path):
    path = tmp_path / "file.yaml"
    for data in map(yaml.safe_load, blocks(page, "yaml")):
        if "train" in data:
            GuestDataFile.model_validate(data)
        elif "machines" in data:
            path.write_text(yaml.safe_dump(data))
            load_cluster(path)
        else:
            path.write_text(yaml.safe_dump(MINIMAL_JOB | data))
            load_job(path)


def test_the_jobs_of_the_examples_are_valid():
    paths = [path for path in EXAMPLES.rglob("*.yaml") if "\nmachines:" not in path.read_text()]
    assert len([load_job(path) for path in paths]) > 10


@pages_with("python")
def test_python_snippets_use_existing_names(page):
    for text in blocks(page, "python"):
        for node in ast.walk(ast.parse("" if ">>>" in text else text)):
            if isinstance(node, ast.Attribute) and re.fullmatch(
                r"(coterie|me)[\w.]+", ast.unparse(node)
            ):
                owner = ast.unparse(node.value)
                found = coterie.join() if owner == "me" else importlib.import_module(owner)
                assert hasattr(found, node.attr), ast.unparse(node)


def test_the_federation_tutorial_shows_the_job_of_its_example():
    (shown,) = blocks(TUTORIALS["federation"], "yaml")
    assert yaml.safe_load(shown) == yaml.safe_load((EXAMPLES / "19_federated/job.yaml").read_text())


def test_the_custom_algorithm_is_that_of_the_example():
    shown = blocks(DOCS / "reinforcement.md", "python")
    example = (EXAMPLES / "17_reinforcement" / "reinforce.py").read_text()
    assert any(map(example.endswith, shown))


def test_weights_and_events_are_read_as_the_guide_says(monkeypatch):
    monkeypatch.chdir(ROOT / "tests" / "compat" / "version_1" / "digits")
    run = Path("runs/digits")
    newest = run / "checkpoints" / (run / "latest").read_text().strip()
    model = nn.Sequential(nn.Linear(64, 8), nn.ReLU(), nn.Linear(8, 10))
    model.load_state_dict(load_file(newest / "model.safetensors"))
    events = map(json.loads, (run / "events.jsonl").read_text().splitlines())
    assert [event["loss"] for event in events if event["kind"] == "progress"]


# -- Tutorials -------------------------------------------------------------------------------------


def test_every_tutorial_is_followed_to_its_end():
    """The tests below run only first steps, but need neither libraries nor network namespaces."""
    tests = (ROOT / "tests" / "libraries" / "test_tutorials.py").read_text()
    followed = re.findall(r"^def test_(\w+)\(reader\b", tests, flags=re.MULTILINE)
    assert set(followed) == {*TUTORIALS, "readme"}
    sections = {
        Tutorial(page.relative_to(DOCS).as_posix(), index)
        for page in DOCS.rglob("*.md")
        for index, _ in enumerate(TUTORIAL.findall(page.read_text("utf-8")))
    }
    assert sections == set(TUTORIALS.values())


def follow(page, start, options=""):
    """Run the first command of a page that begins with `start`."""
    lines = "".join(blocks(page, "sh")).splitlines()
    return invoke(f"{next(line for line in lines if line.startswith(start))} {options}")


def test_first_run(folder):
    page = DOCS / "start.md"
    follow(page, "coterie init")
    save_files(page)
    follow(page, "coterie train")
    assert "job" in follow(page, "coterie runs")
    assert len(follow(page, "coterie predict").splitlines()) > 10
    assert coterie.load("job")[0].in_features == 4


@pytest.mark.slow
def test_script_tutorial(folder, capsys):
    script = blocks(TUTORIALS["pytorch_script"], "python")[0].replace("epochs(15)", "epochs(1)")
    (registering,) = (b for b in blocks(DOCS / "own-loop.md", "python") if "register_state" in b)
    Path("train.py").write_text(script.replace("for epoch in", f"{registering}for epoch in"))
    torch.manual_seed(0)
    assert runpy.run_path("train.py")["accuracy"] > 0.5
    assert capsys.readouterr().out.startswith("epoch 0: accuracy")


def test_federation_tutorial(folder, monkeypatch):
    page = TUTORIALS["federation"]
    follow(page, "coterie examples")
    monkeypatch.syspath_prepend(folder / "examples" / "19_federated")
    follow(page, "coterie federate", "--set until.rounds=3")
    runpy.run_module("owner_data", run_name="__main__")
    assert {"benign", "malignant"} <= set(re.findall(r"\w+", follow(page, "coterie predict")))


def test_reinforcement_tutorial(folder):
    page = TUTORIALS["reinforcement"]
    save_files(page)
    follow(page, "coterie train", "--set until.steps=4")
    assert "return" in follow(page, "coterie evaluate").lower()
    assert runpy.run_path("play.py")["total"] > 20


def test_the_chinese_readme_shows_the_commands_of_the_english_one():
    def commands(name):
        lines = "".join(blocks(ROOT / name, "sh")).splitlines()
        return {line.partition("#")[0].strip() for line in lines}

    own = {"coterie train 房价.csv --label 是否成交", "coterie serve 房价"}
    assert commands("README.zh.md") - commands("README.md") == own
