"""The help shows what users type, and everything but the everyday options on request."""

import re

import pytest
import typer
from typer.testing import CliRunner

from coterie.cli import app
from coterie.cli.help_screen import parameter_sections, parameter_term
from coterie.cli.help_sections import EVERYDAY, EVERYDAY_COMMANDS, OPTION_SECTIONS, OTHERS


def walk(command, name=""):
    yield name, command
    for word, each in getattr(command, "commands", {}).items():
        if not each.hidden:
            yield from walk(each, f"{name} {word}".strip())


COMMANDS = dict(walk(typer.main.get_command(app)))


def screen(command_line, width=80):
    result = CliRunner().invoke(app, command_line, env={"COLUMNS": str(width)}, prog_name="coterie")
    assert result.exit_code == 0
    return result.stdout


def listed_options(text):
    return re.findall(r"(?m)^ (--[\w-]+)", text)


@pytest.mark.parametrize("name", COMMANDS)
def test_the_whole_help_has_every_option_once_and_no_python_types(name):
    text = screen(f"{name} --help-all")
    assert not re.findall(r"<\w[\w ]*>|\[x[<>]|\[\[|\{[A-Z]+\}|…", text)
    options = [p.opts[0] for p in COMMANDS[name].params if p.opts[0][0] == "-" and not p.hidden]
    if name in ("train", "run", "finetune"):
        options.append("--engine")  # It is parsed together with --set.
    assert sorted(listed_options(text)) == sorted(options)


@pytest.mark.parametrize("name", COMMANDS)
def test_every_option_has_a_section_and_a_name_for_its_value(name):
    parameters = [each for each in COMMANDS[name].params if not each.hidden]
    sections = parameter_sections(name, parameters)
    assert [each.name for each in sections.get(OTHERS, ())] == []
    assert len(sections.get(EVERYDAY, ())) <= 10
    assert [term for term in map(parameter_term, parameters) if term.endswith(" VALUE")] == []


@pytest.mark.parametrize("name", OPTION_SECTIONS)
def test_the_help_shows_the_everyday_options_and_counts_the_others(name):
    text = screen(f"{name} --help")
    everyday = [f"--{option}" for option in OPTION_SECTIONS[name][EVERYDAY].split()]
    assert listed_options(text) == everyday
    num_others = len(listed_options(screen(f"{name} --help-all"))) - len(everyday)
    assert text.rstrip().endswith(f"`coterie {name} --help-all` to see {num_others} more options.")


@pytest.mark.parametrize("name", sorted(COMMANDS.keys() - OPTION_SECTIONS.keys() - {""}))
def test_a_command_with_few_options_shows_them_all(name):
    assert screen(f"{name} --help").strip() == screen(f"{name} --help-all").strip()


def test_the_help_describes_twelve_commands_and_names_the_others_on_one_line_for_each_group():
    text = screen("--help")
    described, named = (
        text.partition(f"\n{title}:\n")[2].partition("\n\n")[0].splitlines()
        for title in ("Commands", "More commands")
    )
    assert (len(described), len(named)) == (12, 7)
    assert [line.split()[0] for line in described] == [*EVERYDAY_COMMANDS]
    others = [word.rstrip(",") for line in named for word in line.split()[1:]]
    commands = [name for name in COMMANDS if name and " " not in name]
    assert sorted([*EVERYDAY_COMMANDS, *others]) == sorted(commands)
    assert "--help-all" in text


def test_options_that_the_help_omits_are_suggested_and_completed():
    assert "--max-length" not in screen("finetune --help")
    assert "--max-length" in CliRunner().invoke(app, "finetune model --max-lenght 9").output
    command = COMMANDS["finetune"]
    with command.make_context("finetune", [], resilient_parsing=True) as context:
        assert [each.value for each in command.shell_complete(context, "--max-l")] == [
            "--max-length"
        ]


def test_a_queued_command_shows_its_whole_help():
    assert "--strategy" in listed_options(screen("submit train --help-all"))


def test_a_narrow_terminal_shows_the_same_words():
    narrow, wide = (screen("train --help-all", width) for width in (40, 200))
    assert sorted(narrow.split()) == sorted(wide.split())


def test_names_after_runs_lead_to_the_commands_that_compare_runs():
    result = CliRunner().invoke(app, "runs first second", env={"COLUMNS": "300"})
    assert result.exit_code == 2
    assert re.search(r"(?s)coterie.plot.*coterie.evaluate", result.stderr)
