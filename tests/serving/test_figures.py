"""What happened since the last report is told once."""

from __future__ import annotations

from coterie.serving.figures import FiguresReport, ServingFigures


def test_a_report_has_what_happened_since_the_last_one():
    figures = ServingFigures()
    report = FiguresReport(figures)
    assert report.fields(10.0) is None
    for latency_s in (0.002, 0.004, 0.2):
        figures.num_waiting_rows += 2
        figures.add_response(latency_s)
        figures.add_batch(2, 0.001)
    figures.num_by_status[503] += 1
    assert report.fields(10.0) == {
        **{"answered": 3, "refused": 1, "overloaded": 1, "batches": 3, "rows": 6},
        **{"per_s": 0.3, "median_s": 0.004, "p99_s": 0.2, "batch": 2.0, "waiting": 0},
    }
    assert report.fields(10.0) is None
