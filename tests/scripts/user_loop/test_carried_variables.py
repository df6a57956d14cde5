"""Variables that carry a value into later steps are told from those that are assigned anew."""

import contextlib
import runpy
import sys
import textwrap

import pytest

from coterie.scripts.user_loop.state.carried_variables import is_carried

LOOPS = """
lowest = patience = average = seen = 1
def count():
    {scope} seen
    seen += 1
for epoch in range(1):
    started, total, index = 0, 0, 0
    while index < 1:
        with context():
            loss = 1
        shown = loss
        step()
        average, total = average + loss, total + shown
        index += 1
    score = total - started + loss
    if score < lowest:
        lowest, patience = score, 0
    else:
        patience += 1
"""
CARRIED = {"lowest", "patience", "average", "seen", "total", "index"}


@pytest.mark.parametrize("is_in_function", [False, True])
def test_only_carried_variables_are_found(tmp_path, is_in_function):
    text, found = LOOPS.format(scope="nonlocal" if is_in_function else "global"), set()
    if is_in_function:
        text = f"def train():{textwrap.indent(text, '    ')}train()"

    def step():
        frame, names = sys._getframe(1), {*CARRIED, "started", "loss", "shown", "score"}
        found.update(name for name in names if is_carried(frame.f_code, frame.f_lasti, name))

    (path := tmp_path / "train.py").write_text(text)
    runpy.run_path(str(path), {"step": step, "context": contextlib.nullcontext})
    assert found == CARRIED
