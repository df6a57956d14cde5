"""What decisions brought."""

from coterie.monitor.dashboard.view import sections
from tests.support.dashboard import digest_of, event, unequal_run


def test_gains_are_relative_to_the_plan_before():
    rejected = [{"refused": "too large"}, {"goodput_per_s": 1}, {"goodput_per_s": 2}]
    digest = digest_of(
        *unequal_run(),
        event("outcome", 15, decision=1, achieved_per_s=50),
        event("decision", 15, number=2, chosen={"throughput_per_s": 100}, rejected=rejected),
        event("outcome", 20, decision=2, achieved_per_s=75),
    )
    first, second = sections(digest)["decisions"]
    assert first["achieved_gain"] is None
    assert (second["predicted_gain"], second["achieved_gain"]) == (1.0, 0.5)
    assert [option.goodput_per_s for option in second["options"][1:]] == [2, 1, None]


def test_the_present_plan_has_the_recent_speed_once_it_has_settled():
    events = [*unequal_run(), event("progress", 25, round=20, per_s=64)]
    early, late = (sections(digest_of(*part))["decisions"][0] for part in (events[:-1], events))
    assert (early["achieved_per_s"], late["achieved_per_s"]) == (None, 64)


def test_the_speed_of_a_baseline_is_not_taken_for_that_of_the_plan():
    events = [*unequal_run(), event("progress", 25, round=20, per_s=32, arm="equal")]
    assert sections(digest_of(*events))["decisions"][0]["achieved_per_s"] is None
