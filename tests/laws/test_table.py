"""The table has the loops that it promises, and its comparisons notice wrong results."""

import pytest
import torch

from tests.laws import figures, saved_files
from tests.laws.table import FOLDER, LOOPS

PLAIN = ["epoch 1: loss 0.5000, correct 90/100", "epoch 2: loss 0.4000, correct 95/100"]


def test_the_table_lists_every_loop():
    assert {path.stem for path in FOLDER.glob("*.py")} == {"synthetic", *(x.name for x in LOOPS)}
    assert sum(loop.is_ordinary for loop in LOOPS) == 10
    assert sum(not loop.edit for loop in LOOPS) >= 27


@pytest.mark.parametrize(
    ("last", "is_equal", "is_near"),
    [
        ("epoch 2: loss 0.4001, correct 95/100", True, True),
        ("epoch 2: loss 0.4100, correct 95/100", False, True),
        ("epoch 2: loss 0.4000, correct 94/100", False, True),
        ("epoch 2: loss 0.2000, correct 95/100", False, False),
        ("epoch 2: loss 0.4000, correct 48/100", False, False),
        ("epoch 2: loss 0.4000, correct 95/99", False, False),
        ("epoch 2: loss nan, correct 95/100", False, False),
        ("50%|#####| 1/2", False, False),
    ],
)
def test_printed_figures(last, is_equal, is_near):
    lines = [PLAIN[0], last]
    assert (not figures.differences(lines, PLAIN, is_exact=True)) == is_equal
    assert (not figures.differences(lines, PLAIN, is_exact=False)) == is_near


def test_only_a_restarted_script_may_repeat_a_line_and_only_a_right_one():
    repeated = [PLAIN[0], *PLAIN]
    assert figures.differences(repeated, PLAIN, True)
    assert not figures.differences(repeated, PLAIN, True, may_repeat=True)
    repeated[1] = repeated[1].replace("0.5", "0.3")
    assert figures.differences(repeated, PLAIN, True, may_repeat=True)


def test_saved_files(tmp_path):
    for name, weight, step in [("run", 1.01, 3), ("plain", 1.0, 4)]:
        (tmp_path / name).mkdir()
        torch.save({"weight": torch.full((2,), weight), "step": step}, tmp_path / name / "last.pt")
    (tmp_path / "plain/log.csv").touch()
    near, exact = (
        [*saved_files.differences(tmp_path / "run", tmp_path / "plain", is_exact)]
        for is_exact in (False, True)
    )
    assert near == ["The run did not save log.csv.", "last.pt[step] is 3 instead of 4."]
    assert {*exact} - {*near} == {"last.pt[weight] differs by up to 0.01."}
