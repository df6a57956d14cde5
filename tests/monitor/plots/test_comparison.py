"""Which curves are shown of runs that have different ones."""

from coterie.monitor.curves import Point
from coterie.monitor.plots.comparison import RunCurves, choose_curves, table_lines


def run(name, counts):
    return RunCurves(name, {curve: [Point(1, 1.0, 0.5)] * num for curve, num in counts.items()}, {})


SHORT = run("short", {"train/loss": 1, "train/epoch_loss": 9, "eval/test_loss": 9, "eval/f1": 9})
ENDLESS = run("endless", {"train/loss": 50, "system/agents": 1})


def test_the_loss_is_the_most_detailed_one_that_all_runs_have():
    assert choose_curves([SHORT], ()) == ["train/epoch_loss", "eval/f1", "eval/test_loss"]
    assert choose_curves([SHORT, ENDLESS], ())[0] == "train/loss"


def test_a_missing_curve_is_blank():
    assert table_lines([SHORT], [])[0].startswith("last values")
    assert table_lines([SHORT, ENDLESS], ["eval/f1"])[-1].split() == ["eval/f1", "0.5", "–"]
