"""The manual is true: commands, files, examples, tables and links of every page are run or checked.

`>>>` examples run by `make doctests`. In a `console` block, what follows a `$ coterie ...` line is
its output; `UPDATE_DOCS=1 pytest tests/test_docs.py` writes it anew.
"""

from __future__ import annotations

import ast
import difflib
import importlib
import json
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path
from types import ModuleType

import pytest
import torch
import typer
import yaml
from torch import nn
from torch.utils.data import TensorDataset
from typer.testing import CliRunner

import coterie
from coterie.cli import app
from coterie.config.cluster import load_cluster
from coterie.config.guest_data import GuestDataFile
from coterie.config.job import Job, load_job
from coterie.launch.separate_tasks import SeparateTasksEngine
from coterie.launch.train import TrainOptions
from coterie.sync import RECIPES, parse
from coterie.sync.recipes import RECIPE_NAMES

ROOT = Path(__file__).resolve().parents[1]
DOCS, SOURCES = ROOT / "docs", ROOT / "src" / "coterie"
PAGES = sorted([*DOCS.rglob("*.md"), *ROOT.glob("*.md"), ROOT / "benchmarks" / "README.md"])
STORED_RUNS = ROOT / "tests" / "compat" / "version_1"
BLOCK = re.compile(r"^```(\w+)\n(.*?)^```", re.MULTILINE | re.DOTALL)

# What stands for the arguments of a recipe in its section.
ARGUMENTS = {
    **{"H": "8", "rank": "2", "quorum": "3", "max_staleness": "64", "every": "4", "mu": "0.01"},
    **{"fragments": "4", "overlap": "1", "graph": '"ring"', "lr": "0.01", "trim": "1"},
    **{"faulty": "1", "groups": "2", "cuts": '("2",)', "crew": '("b", "a")', "norm": "1.0"},
    "multiplier": "1.1",
}
TASK = {"model": "mine:net", "train": "mine:train", "test": "mine:test"}
JOB = {
    "name": "x",
    "task": TASK,
    "optimizer": "torch.optim:SGD",
    "batch": 64,
    "until": {"steps": 1},
}

each_page = pytest.mark.parametrize(
    "page", PAGES, ids=lambda page: page.relative_to(ROOT).as_posix()
)


def blocks(page, language):
    """The text of a page's fenced blocks in a language."""
    return [text for name, text in BLOCK.findall(page.read_text()) if name == language]


def rows(page, heading=""):
    """Cells of the tables under a heading of a page, and in all of it without one."""
    section = page.read_text().partition(f"\n{heading}\n")[2] if heading else page.read_text()
    section = re.split(r"^#{1,2} ", section, flags=re.MULTILINE)[0] if heading else section
    lines = [line for line in section.splitlines() if line.startswith("|")]
    return [[cell.strip() for cell in line.strip("|").split(" | ")] for line in lines]


def code_words(text):
    """Names that are marked as code."""
    return set(re.findall(r"`([\w.-]+)`", text))


def words_of(command):
    """A command line as a program gets it: without comment and redirection."""
    return shlex.split(re.split(r" > ", command)[0], comments=True)


# -- links and layout ------------------------------------------------------------------------------


def anchors(page):
    """Where links into a page may lead, as GitHub names headings."""
    prose = re.sub(r"^```.*?^```", "", page.read_text(), flags=re.DOTALL | re.MULTILINE)
    headings = re.findall(r"^#+ (.*)$", prose, flags=re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


@each_page
def test_links_lead_somewhere(page):
    prose = re.sub(r"^```.*?^```", "", page.read_text(), flags=re.DOTALL | re.MULTILINE)
    for target in re.findall(r"\]\(([^)\s]+)\)", prose):
        if re.match(r"\w+:", target):
            continue
        path, _, anchor = target.partition("#")
        linked = page.parent / path if path else page
        assert linked.exists(), target
        assert not anchor or anchor in anchors(linked), target


@pytest.mark.parametrize("name", ["CONTRIBUTING.md", "docs/concepts/architecture.md"])
def test_paths_in_the_sources_exist(name):
    paths = re.findall(r"`(\w+/[\w./]*)`", (ROOT / name).read_text())
    gone = [path for path in paths if not ((ROOT / path).exists() or (SOURCES / path).exists())]
    assert paths
    assert gone == []


def test_the_readme_links_to_every_page_and_is_short():
    text = (ROOT / "README.md").read_text()
    assert {f"docs/{page.name}" for page in DOCS.glob("*.md")} <= set(
        re.findall(r"\]\(([^)#]+)", text)
    )
    assert len(text.split()) <= 500


# -- commands --------------------------------------------------------------------------------------


def commands():
    return typer.main.get_command(app).commands


@each_page
def test_shell_commands_can_be_typed(page):
    targets = re.findall(r"^([\w-]+):", (ROOT / "Makefile").read_text(), flags=re.MULTILINE)
    for line in "".join(blocks(page, "sh")).splitlines():
        here = [w for w in words_of(line) if re.match(r"(examples|benchmarks|tests)/", w)]
        assert [word for word in here if not (ROOT / word).exists()] == [], line
        program, *words = [
            word for word in words_of(line) if not re.fullmatch(r"[A-Z_]+=\w+", word)
        ]
        if program == "make":
            assert set(words) <= set(targets), line
        elif program == "coterie":
            name, *words = words
            command = (
                commands()[name].commands[words.pop(0)] if name == "deploy" else commands()[name]
            )
            command.make_context(name, words)  # exits for what it does not know
            for job in (word for word in words if word.startswith("examples/") and name == "train"):
                load_job(ROOT / job)
        else:
            assert program in ("git", "kubectl", "sbatch", "python"), line


def test_the_page_of_commands_has_them_all_with_their_options_and_no_others():
    sections = re.split(r"^## ", (DOCS / "reference/commands.md").read_text(), flags=re.MULTILINE)[
        1:
    ]
    option = re.compile(r"^\| `(--[\w-]+)`", re.MULTILINE)
    page = {section.split()[0]: set(option.findall(section)) for section in sections}
    shown = {
        name: {
            word
            for each in (command, *getattr(command, "commands", {}).values())
            for p in each.params
            if not getattr(p, "hidden", False)
            for word in p.opts
        }
        for name, command in commands().items()
        if not command.hidden
    }
    assert page.keys() - {"Exit", "Completion"} == shown.keys()
    options = {name: {word for word in shown[name] if word.startswith("--")} for name in shown}
    assert {name: page[name] for name in options} == options


def output_of(command):
    """What a `coterie` command prints, through the filters behind it."""
    first, *filters = [shlex.split(part) for part in re.split(r" \| (?=grep|head)", command)]
    done = CliRunner().invoke(app, first[1:], env={"COLUMNS": "120"})
    assert done.exit_code == 0, done.output[-2000:]
    output = done.stdout
    for words in filters:
        output = subprocess.run(words, input=output, capture_output=True, text=True).stdout
    return output


@each_page
def test_shown_outputs_are_real(page, tmp_path, monkeypatch):
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    for block in blocks(page, "console"):
        command = block.splitlines()[0]
        real = f"{command}\n{output_of(command.removeprefix('$ '))}"
        if os.environ.get("UPDATE_DOCS"):
            page.write_text(page.read_text().replace(block, real))
        else:
            assert block.splitlines() == real.splitlines()


# -- job and cluster files -------------------------------------------------------------------------


def check_file(text, folder):
    """Read a file of the manual; a part of a job is laid over a whole one."""
    data, path = yaml.safe_load(text), folder / "file.yaml"
    if data.keys() & {"machines", "links"}:
        path.write_text(text)
        load_cluster(path)
        return
    if "train" in data:
        GuestDataFile.model_validate(data)
        return
    job = {**JOB, **data}
    path.write_text(yaml.safe_dump(job))
    load_job(path)


@each_page
def test_files_are_accepted(page, tmp_path):
    for text in blocks(page, "yaml"):
        check_file(text, tmp_path)


def test_the_page_of_the_job_file_has_every_key_and_every_option_of_train():
    named = code_words((DOCS / "guides/job-file.md").read_text())
    tops = {name.split(".")[0] for name in named}
    assert Job.model_fields.keys() - tops - {"name", "task", "batch", "agents"} == set()
    assert {f"agents.{key}" for key in Job.model_fields["agents"].annotation.model_fields} <= named
    assert TrainOptions.__annotations__.keys() <= named


# -- examples in Python ----------------------------------------------------------------------------


@each_page
def test_python_examples_name_what_there_is(page):
    for text in blocks(page, "python"):
        if ">>>" in text:
            continue  # run by doctest
        for node in ast.walk(ast.parse(text)):
            if isinstance(node, ast.Attribute) and ast.unparse(node).startswith("coterie."):
                module, _, name = ast.unparse(node).rpartition(".")
                found = coterie if module == "coterie" else importlib.import_module(module)
                assert hasattr(found, name), ast.unparse(node)


def script_of_the_page():
    return blocks(DOCS / "guides/training-loop.md", "python")[0]


def test_a_script_of_another_tool_becomes_ours_by_ten_lines_at_most():
    ours, diffs = script_of_the_page(), blocks(DOCS / "guides/training-loop.md", "diff")
    scripts = ROOT / "benchmarks" / "training" / "scripts"
    assert ours == (scripts / "ours.py").read_text()
    before = ["".join(f"{k[1:]}\n" for k in d.splitlines() if k[0] != "+") for d in diffs]
    assert before[0] == (scripts / "ddp.py").read_text()
    for theirs, diff in zip(before, diffs, strict=True):
        lines = diff.splitlines()
        between = difflib.unified_diff(theirs.splitlines(), ours.splitlines(), lineterm="", n=1000)
        assert lines == list(between)[3:]  # behind the names of files and places
        assert sum(line[0] == "-" for line in lines) <= 10
        assert sum(line[0] == "+" for line in lines) <= 10


def test_the_script_of_the_page_runs_by_itself(monkeypatch, capsys):
    mine = ModuleType("mine")
    pairs = TensorDataset(torch.eye(4), torch.arange(4))
    vars(mine).update(dataset=pairs, net=lambda: nn.Linear(4, 4))
    monkeypatch.setitem(sys.modules, "mine", mine)
    exec(script_of_the_page(), {})
    assert [line.split()[0] for line in capsys.readouterr().out.splitlines()] == list("0123456789")


def test_the_first_task_of_ones_own_is_trained(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    Path("my_task.py").write_text(blocks(DOCS / "start.md", "python")[0])
    lines = blocks(DOCS / "start.md", "sh")[-1].splitlines()
    for line in lines:
        words = [word.replace("agents=2", "agents=1") for word in words_of(line)[1:]]
        done = CliRunner().invoke(app, words)
        assert done.exit_code == 0, done.output
    sys.modules.pop("my_task", None)
    assert Path("runs/job/latest").exists()


# -- the run folder --------------------------------------------------------------------------------


def test_weights_are_loaded_and_events_read_as_the_page_says(monkeypatch):
    monkeypatch.chdir(STORED_RUNS / "digits")
    weights, events, *_ = blocks(DOCS / "guides/runs.md", "python")
    names = {"model": nn.Sequential(nn.Linear(64, 8), nn.ReLU(), nn.Linear(8, 10))}
    exec(weights, names)
    exec(events, names)
    assert names["losses"]


def test_the_page_of_the_run_folder_has_every_event_and_its_fields():
    fields = {}
    for cells in rows(DOCS / "guides/runs.md", "## Events")[2:]:
        fields |= dict.fromkeys(code_words(cells[0]), code_words(" ".join(cells)))
    source = "".join(path.read_text() for path in SOURCES.rglob("*.py"))
    written = re.findall(r"(?:log_event|_log\.write)\(\s*\"(\w+)\"", source)
    assert set(written) <= fields.keys()
    partly = {"summary", "block", "books", "progress"}
    for log in STORED_RUNS.glob("*/runs/*/events.jsonl"):
        for event in map(json.loads, log.read_text().splitlines()):
            kind, *_ = event.pop("kind"), event.pop("seq"), event.pop("time_s")
            missing = event.keys() - fields[kind]
            assert kind in partly or not missing, (kind, missing)


# -- strategies, knowledge and names ---------------------------------------------------------------


def test_every_recipe_has_a_section_with_its_expression():
    text = (DOCS / "concepts/strategies.md").read_text()
    found = re.findall(r"^### ([\w-]+)\n\n    \1(\(.*?\))? = (chain.*)$", text, re.MULTILINE)
    for name, arguments, expression in found:
        values = {key: ARGUMENTS[key] for key in re.findall(r"\w+", arguments)}
        given, meant = arguments, expression
        for key, value in values.items():
            given = re.sub(rf"\b{key}\b", lambda _, value=value: value, given)
            meant = re.sub(rf"\b{key}\b(?!=)", lambda _, value=value: value, meant)
        assert parse(name + given) == parse(meant), name
    assert {name for name, *_ in found} == set(RECIPE_NAMES)


def test_old_names_are_the_new_ones():
    pairs = [
        cells for cells in rows(DOCS / "concepts/glossary.md", "## Old names") if "`" in cells[-1]
    ]
    for place, old, new in ([cell.strip("`| ") for cell in cells] for cells in pairs):
        if place == "recipe":
            assert RECIPES[old] is RECIPES[new]
        elif place == "Reduce":
            value = "Median()" if old.endswith("=") else ""
            assert parse(f"chain(Reduce({old}{value}))") == parse(f"chain(Reduce({new}{value}))")
        else:
            module = importlib.import_module(place)
            assert getattr(module, old) is getattr(module, new), old


def test_the_tasks_of_the_page_are_learned_and_teach_one_another(tmp_path, monkeypatch):
    def samples(name):
        drawn = torch.Generator().manual_seed(len(name))
        labels = torch.arange(3).repeat_interleave(15)
        return TensorDataset(
            2 * torch.eye(3, 6)[labels] + torch.randn(45, 6, generator=drawn), labels
        )

    nets, data = ModuleType("nets"), ModuleType("data")
    for name in ("greek", "latin", "korean"):
        vars(data).update(
            {name: lambda n=name: samples(n), f"{name}_test": lambda: samples("test")}
        )
    vars(data)["accuracy"] = lambda outputs, y: (outputs.argmax(1) == y).double().mean().item()
    vars(nets).update(small=lambda: net(8), large=lambda: net(16))
    monkeypatch.setitem(sys.modules, "nets", nets)
    monkeypatch.setitem(sys.modules, "data", data)
    path, kinds = tmp_path / "job.yaml", []
    path.write_text(blocks(DOCS / "guides/knowledge-transfer.md", "yaml")[0])
    job = load_job(path, ["until.steps=60", "knowledge.groups=all"])
    agents = [f"agent-{number}" for number in range(3)]
    run = (
        SeparateTasksEngine(
            job, agents, lambda outbox: kinds.extend(kind for kind, _ in outbox.events)
        )
        .run()
        .run
    )
    assert "lesson_taken" in kinds
    assert run.metrics["accuracy"] > 0.5


def net(width):
    return nn.Sequential(nn.Linear(6, width), nn.ReLU(), nn.Linear(width, 3))
