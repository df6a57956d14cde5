"""The help shows what users type, with the everyday options first."""

import re

import pytest
import typer
from typer.testing import CliRunner

from coterie.cli import app
from coterie.cli.help_screen import parameter_sections, parameter_term
from coterie.cli.help_sections import EVERYDAY, OPTION_SECTIONS, OTHERS


def walk(command, name=""):
    yield name, command
    for word, each in getattr(command, "commands", {}).items():
        if not each.hidden:
            yield from walk(each, f"{name} {word}".strip())


COMMANDS = dict(walk(typer.main.get_command(app)))


@pytest.mark.parametrize("name", COMMANDS)
def test_the_help_has_every_option_once_and_no_python_types(name):
    result = CliRunner().invoke(app, [*name.split(), "--help"], env={"COLUMNS": "80"})
    assert result.exit_code == 0
    assert not re.findall(r"<\w[\w ]*>|\[x[<>]|\[\[|\{[A-Z]+\}|…", result.stdout)
    options = [p.opts[0] for p in COMMANDS[name].params if p.opts[0][0] == "-" and not p.hidden]
    if name in ("train", "run", "finetune"):
        options.append("--engine")  # It is parsed together with --set.
    assert sorted(re.findall(r"(?m)^ (--[\w-]+)", result.stdout)) == sorted([*options, "--help"])


@pytest.mark.parametrize("name", COMMANDS)
def test_every_option_has_a_section_and_a_name_for_its_value(name):
    parameters = [each for each in COMMANDS[name].params if not each.hidden]
    sections = parameter_sections(name, parameters)
    assert [each.name for each in sections.get(OTHERS, ())] == []
    assert len(sections.get(EVERYDAY, ())) <= 9
    assert [term for term in map(parameter_term, parameters) if term.endswith(" VALUE")] == []


@pytest.mark.parametrize("name", OPTION_SECTIONS)
def test_the_everyday_options_come_first(name):
    listed = re.findall(r"(?m)^ --([\w-]+)", CliRunner().invoke(app, f"{name} --help").stdout)
    everyday = OPTION_SECTIONS[name][EVERYDAY].split()
    assert listed[: len(everyday)] == everyday
