"""Loops are found as they stand in the source, however Python arranges their bytecode."""

import contextlib
import runpy
import sys
import textwrap

import pytest

from coterie.scripts.ranks.restore.loops import finished_loops, holds_results, loop_indices
from coterie.scripts.user_loop.state.carried_variables import is_carried, is_live
from coterie.scripts.user_loop.state.control_flow import loops_around
from coterie.scripts.user_loop.state.script_variables import ScriptVariables


@pytest.fixture(params=["module", "function"])
def look(request, tmp_path):
    """Run a script, and return what a function of its frame gives at the last call of `step`."""

    def look(text, function):
        found = []
        if request.param == "function":
            text = f"def train():\n{textwrap.indent(text, '    ')}\ntrain()"
        else:
            text = f"\n{text}"

        def step(*_):
            found.append(function(sys._getframe(1)))
            return 0

        (path := tmp_path / "train.py").write_text(text)
        runpy.run_path(str(path), {"step": step, "context": contextlib.nullcontext})
        return found[-1]

    return look


@pytest.mark.parametrize(
    ("text", "lines"),
    [
        ("for e in [0]:\n step()\n with context():\n  a = 1\nb = 2\nc = 3", [(1, 4)]),
        (
            "for e in [0]:\n for b in [0]:\n  with context():\n   step()\n a = 1\nb = 2",
            [(1, 5), (2, 4)],
        ),
        ("for e in [0]:\n with context():\n  a = 1\nstep()\nb = 2", []),
        ("for e in [0]:\n step()\n try:\n  a = e\n except OSError:\n  a = 2\nb = 2", [(1, 6)]),
        ("for e in [0]:\n try:\n  1 / e\n except Exception:\n  step()\n a = 1\nb = 2", [(1, 6)]),
        ("for e in [0]:\n step()\n if e:\n  a = 1\n  break\nb = 2", [(1, 5)]),
        ("for e in [0]:\n try:\n  1 / e\n except Exception:\n  break\nstep()\nstep()", []),
        ("a = 1\nwhile a:\n a = step()\n if a:\n  a = 2\n  break\nb = 2", [(2, 6)]),
        ("while True:\n if not step():\n  break\n with context():\n  a = 1\nb = 2", [(1, 5)]),
    ],
)
def test_a_loop_has_the_lines_of_its_statement(look, text, lines):
    loops = look(text, lambda frame: loops_around(frame.f_code, frame.f_lasti))
    assert [(each.lines[0] - 1, each.lines[-1] - 1) for each in loops] == lines


def test_an_exception_handler_has_the_indices_of_its_loop(look):
    text = "for e in [7]:\n try:\n  next(iter([]))\n except StopIteration:\n  step()"
    assert look(text, lambda _: (loop_indices(True)[0], finished_loops()[2])) == (7, 0)


def test_only_loop_statements_count_as_finished(look):
    text = "for a in []: pass\nb = [c for c in ()]\nb = any(c for c in ())\nstep()"
    assert look(text, lambda _: finished_loops()[2]) == 1


def test_the_variable_of_a_comprehension_is_not_that_of_the_script(look):
    def facts(frame):
        script = ScriptVariables(frame)
        best = script.get((next(iter(script.sites)), "best"))
        site = frame.f_code, frame.f_lasti
        return best.is_loop_index, is_carried(*site, "best"), is_live(*site, "best")

    text = "best = 0\nfor e in [0]:\n step()\n a = [best for best in [1]]\n"
    assert look(text, facts) == (False, False, False)
    assert look(f"{text} best += 1", facts) == (False, True, True)


def test_the_variables_of_a_script_are_found_from_within_a_comprehension(look):
    def values(frame):
        script = ScriptVariables(frame)
        return {key[-1]: value for key, value in script.search()}["best"], script.indices()

    best, indices = look("best = 5\nlosses = [step() for e in [7]]", values)
    assert (best, [*indices.values()]) == (5, [7])


def test_an_expression_holds_a_value_across_a_comprehension(look):
    text = "total = 0\ntotal += step([each for each in ()])"
    assert look(text, lambda frame: holds_results(frame, ["total"]))


def test_the_length_of_a_variable_is_only_its_size(look):
    text = "batch = []\nstep()\nsize = len(batch)"
    assert not look(text, lambda f: is_live(f.f_code, f.f_lasti, "batch", counts_sizes=False))
