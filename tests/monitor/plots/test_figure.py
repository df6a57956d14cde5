"""Long and many curves stay readable."""

import pytest

from coterie.errors import JobError
from coterie.monitor.curves import Point
from coterie.monitor.plots.comparison import RunCurves
from coterie.monitor.plots.files import figure_of


def test_a_long_curve_is_averaged_and_keeps_its_spike():
    points = [Point(step, step * 10.0, 500.0 if step == 777 else 1.0) for step in range(3000)]
    by_step, by_time = figure_of([RunCurves("a", {"train/loss": points}, {})], ()).axes
    assert len(by_step.lines[-1].get_xdata()) == 300
    assert (by_step.dataLim.ymax, by_step.get_yscale()) == (500, "log")
    assert by_time.get_xlabel() == "hours of training"


def test_too_many_curves_are_refused():
    run = RunCurves("a", {f"eval/{n}": [Point(1, 1, 1)] for n in range(17)}, {})
    with pytest.raises(JobError, match="at most 16 curves"):
        figure_of([run], ["*"])
