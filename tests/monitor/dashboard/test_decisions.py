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
