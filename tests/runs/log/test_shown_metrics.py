from coterie.monitor.curves import scalars
from coterie.monitor.dashboard import view
from coterie.monitor.dashboard.digest import Series
from coterie.monitor.summary_table import summary_rows
from coterie.runs.log.event_text import describe_best, describe_stop

METRICS = {"r2": 0.75, "negative_rmse": -2.0, "trivial_rmse": 4.0}


def test_screens_show_positive_errors_and_the_baseline():
    assert dict(summary_rows({"metrics": METRICS})) == {
        "result": "r2 0.75, rmse 2 (last evaluation)",
        "baseline": "always predicting the mean has an rmse of 4",
    }
    assert describe_best({"metric": "negative_rmse", "value": -2.0}) == "rmse 2"
    assert describe_stop({"reason": "negative_rmse -2 reached -3"}) == "reached rmse 3"


def test_the_dashboard_mirrors_the_range_of_a_curve():
    series = Series(values_per_bin=2)
    series.add(0, 0.0, -3.0)
    series.add(1, 1.0, -1.0)
    columns = view._shown_columns("eval/negative_rmse", series)
    assert [columns[name] for name in ("low", "mean", "high", "last")] == [[1], [2], [3], 1]


def test_trackers_keep_the_released_names():
    found = scalars({"kind": "scores", "metrics": METRICS})
    assert found == {"eval/r2": 0.75, "eval/negative_rmse": -2.0}
