"""A report adds up what a member did since the last one."""

from __future__ import annotations

from coterie.rounds.agents.group.round_state import PendingReport, RoundWork


def work(round_number: int, num_samples: int, loss: float) -> RoundWork:
    return RoundWork(round_number, num_samples, 1, loss * num_samples, 0.5)


def test_a_report_adds_rounds_and_weights_the_loss_by_samples() -> None:
    pending = PendingReport(exchange_s=0.25)
    pending.add_round(work(4, 10, 1.0), ("a", "b"))
    pending.add_round(work(5, 30, 2.0), ("a", "b"))
    report = pending.to_message(group_version=7)
    assert report is not None
    assert (report.group_version, report.first_round, report.last_round) == (7, 4, 5)
    assert (report.num_samples, report.num_steps, report.loss) == (40, 2, 1.75)
    assert (report.compute_s, report.exchange_s, report.cohort) == (1.0, 0.25, ("a", "b"))


def test_a_round_without_samples_reports_no_loss() -> None:
    pending = PendingReport()
    pending.add_round(work(1, 0, 0.0), ("a",))
    report = pending.to_message(group_version=1)
    assert report is not None
    assert report.loss == 0.0


def test_a_skipped_round_is_reported_as_empty() -> None:
    pending = PendingReport()
    pending.add_empty_round(3, ("a", "b"))
    pending.add_round(work(4, 2, 1.0), ("a",))
    report = pending.to_message(group_version=1)
    assert report is not None
    assert (report.first_round, report.last_round) == (3, 4)
    assert (report.num_samples, report.cohort) == (2, ("a",))


def test_the_last_timings_show_a_change_of_speed() -> None:
    pending = PendingReport(started_at_s=0.0)
    pending.add_round(work(1, 32, 0.0), ("a",))
    for number in range(1, 17):
        pending.add_compute_time(8, 1, 0.03, number / 32)
    for number in (1, 2):
        pending.add_compute_time(8, 1, 0.3, 0.5 + 0.3 * number)
    report = pending.to_message(group_version=1)
    assert report is not None
    assert report.compute_timings == ((8, 1, 0.3), (8, 1, 0.3))


def test_a_short_last_timing_is_merged_into_the_one_before() -> None:
    pending = PendingReport(started_at_s=0.0)
    pending.add_round(work(1, 32, 0.0), ("a",))
    for seconds, now_s in ((0.5, 0.5), (0.5, 1.0), (0.25, 1.0625)):
        pending.add_compute_time(8, 1, seconds, now_s)
    report = pending.to_message(group_version=1)
    assert report is not None
    assert report.compute_timings == ((8, 1, 0.5), (16, 2, 0.75))
