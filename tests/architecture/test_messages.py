"""The commands, options and keys that errors, warnings and help texts name all exist."""

from __future__ import annotations

import ast
import functools
import re
import typing
from collections.abc import Iterator
from pathlib import Path

import pytest
import typer
from pydantic import BaseModel

from coterie.cli import app
from coterie.config.cluster import Cluster
from coterie.config.job import Job
from coterie.config.use_spec import UseSpec

SOURCES = Path(__file__).resolve().parents[2] / "src" / "coterie"
FILLED_IN = "\ufffc"  # stands for the expressions of an f-string
FORMAT_NAMES = ("coterie checkpoint", "coterie secure")  # these strings label stored data
# A message that names one of these programs may also name its options.
OTHER_PROGRAMS = re.compile(
    r"\b(docker|podman|kubectl|sbatch|srun|scancel|scontrol|ray start|tensorboard|pip|curl|COPY)\b"
)
OTHER_OPTIONS = {"--node-config", "--shm-size"}  # of Flower and Docker
OPTION = re.compile(rf"(?<![\w-])--[a-z][\w-]*(?![\w{FILLED_IN}-])")
COMMAND = re.compile(
    r"(?<![\w./-])coterie ([a-z][a-z-]*)((?: (?:--|[^a-z\s]|\S*[.:=/]\w)[^\s,;`]*| [a-z]+(?= --))*)"
)
DOTTED = re.compile(r"(?<![\w./:-])[a-z_]+(?:\.[a-z_][a-z_0-9]*)+(?![\w(:/]|\.\w)")
ASSIGNED = re.compile(r"--(set|use) '?([a-z_][a-z_.0-9]*)=")
FILE_NAME = re.compile(r".*\.(yaml|json|jsonl|py|log|key|safetensors|csv)")


@functools.cache
def messages() -> list[tuple[str, str]]:
    """Every string with several words that users may see, with its place."""
    found = []
    for path in sorted(SOURCES.rglob("*.py")):
        name = path.relative_to(SOURCES).as_posix()
        # Docstrings in these packages become help texts and the comments of job templates.
        has_help = name.startswith(("cli/", "config/"))
        for line, text in strings(ast.parse(path.read_text(encoding="utf-8")), has_help):
            if " " in text.strip() and not text.startswith(FORMAT_NAMES):
                found.append((f"{name}:{line}", " ".join(text.partition(">>>")[0].split())))
    return found


def strings(node: ast.AST, with_docstrings: bool) -> Iterator[tuple[int, str]]:
    if isinstance(node, ast.Constant) and isinstance(node.value, str):
        yield node.lineno, node.value
    elif isinstance(node, ast.JoinedStr):
        parts = (p.value if isinstance(p, ast.Constant) else FILLED_IN for p in node.values)
        yield node.lineno, "".join(parts)
        for part in (p for p in node.values if isinstance(p, ast.FormattedValue)):
            yield from strings(part.value, with_docstrings)
    elif with_docstrings or not (
        isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
    ):
        for child in ast.iter_child_nodes(node):
            yield from strings(child, with_docstrings)


@functools.cache
def options_by_command() -> dict[str, set[str]]:
    def options(command) -> set[str]:
        own = {name for param in command.params for name in (*param.opts, *param.secondary_opts)}
        inner = getattr(command, "commands", {}).values()
        return own.union(["--help", "--help-all"], *map(options, inner))

    program = typer.main.get_command(app)
    return {"": options(program)} | {name: options(each) for name, each in program.commands.items()}


def has_key(annotation, path: list[str]) -> bool:
    """Whether a value of a type may have a nested key; a mapping may have any."""
    if not path:
        return True
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        fields = {field.alias or name: field for name, field in annotation.model_fields.items()}
        return path[0] in fields and has_key(fields[path[0]].annotation, path[1:])
    arguments = typing.get_args(annotation)
    if typing.get_origin(annotation) in (dict, list):
        return has_key(arguments[-1], path[1:])
    return annotation is typing.Any or any(has_key(each, path) for each in arguments)


def is_key(name: str) -> bool:
    return any(has_key(file, name.split(".")) for file in (Job, Cluster))


def unknown_commands(text: str) -> Iterator[str]:
    for name, arguments in COMMAND.findall(text):
        if name not in options_by_command():
            yield f"coterie {name}"
        else:
            unknown = set(OPTION.findall(arguments)) - options_by_command()[name]
            yield from (f"coterie {name} {option}" for option in sorted(unknown))


def unknown_options(text: str) -> Iterator[str]:
    known = options_by_command()[""] | OTHER_OPTIONS
    if not OTHER_PROGRAMS.search(text):
        yield from (name for name in OPTION.findall(text) if name not in known)


def unknown_keys(text: str) -> Iterator[str]:
    for name in DOTTED.findall(text):
        if is_key(name.partition(".")[0]) and not is_key(name) and not FILE_NAME.fullmatch(name):
            yield name
    for option, name in ASSIGNED.findall(text):
        if not (has_key(UseSpec, name.split(".")) if option == "use" else is_key(name)):
            yield f"--{option} {name}"


@pytest.mark.smoke
@pytest.mark.parametrize("find", [unknown_commands, unknown_options, unknown_keys])
def test_messages_name_only_what_exists(find):
    assert len(messages()) > 1000
    assert [f"{place}: {name}" for place, text in messages() for name in find(text)] == []


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("Set task.use.transform or until.epochs in job.yaml.", []),
        ("Run `coterie predict RUN --out a.csv`, or call optimizer.step().", []),
        ("Start it with docker run --init.", []),
        ("Set task.input in the job.", ["task.input"]),
        ("Set agents.count.most.", ["agents.count.most"]),
        ("Run coterie forecast first.", ["coterie forecast"]),
        ("Run coterie predict RUN --epochs.", ["coterie predict --epochs"]),
        ("Add --overwrite.", ["--overwrite"]),
        ("Add --set epochs=3 or --use colums=[a].", ["--set epochs", "--use colums"]),
    ],
)
def test_the_checks_tell_wrong_names_from_right_ones(text, expected):
    assert [*unknown_commands(text), *unknown_options(text), *unknown_keys(text)] == expected
