import pytest

from tests.support.federations import SmallFederation, samples

SLOW = {"speeds": {"guest-0": 0.1}}  # 0.2 s a round; the others 0.02 s


def test_cohorts_are_drawn_from_those_present():
    run = SmallFederation(cohort=2)
    run.roster.leave("guest-0", "left")
    cohorts = [set(result.guests) for result in run.play(10)]
    assert {len(cohort) for cohort in cohorts} == {2}
    assert set().union(*cohorts) == run.roster.present


def test_a_late_guest_is_waited_for_once_and_its_answer_is_stale():
    run = SmallFederation(deadline_s=0.05, simulation=SLOW)
    assert not any("guest-0" in result.guests for result in run.play(9))
    assert run.link.now_s == pytest.approx(0.05 + 8 * 0.02)
    assert [e["reason"] for e in run.events("offence")] == ["round: expected 9 or later, found 1"]
    assert not run.state.reputations


def test_a_late_answer_counts_once_where_that_is_allowed():
    run = SmallFederation(deadline_s=0.05, max_staleness=8, simulation=SLOW)
    assert [n for n, result in enumerate(run.play(12), 1) if "guest-0" in result.guests] == [9]


def test_a_buffer_waits_for_nobody_and_counts_each_answer_once():
    run, answers = SmallFederation(buffer=3, simulation=SLOW), []
    for name in run.link.guests:
        run.change_answers(name, lambda data, name=name: answers.append(name) or data)
    counted = [name for result in run.play(15) for name in result.guests]
    assert sorted(counted) == sorted(answers)
    assert counted.count("guest-0") == 1
    assert run.link.now_s < 2 * 0.2


def test_updates_are_kept_until_the_quorum_is_there():
    run = SmallFederation(quorum=5, deadline_s=0.05, simulation=SLOW)
    assert run.play() == [None]
    run.drive(iter([next(run.rounds.gather())._replace(is_over=bool, timeout_s=1.0)]))
    assert len(run.play()[0].guests) == 5


@pytest.mark.slow
def test_a_thousand_guests_take_part():
    run = SmallFederation(data=dict.fromkeys(map(str, range(1000)), samples(2)))
    assert len(run.play()[0].guests) == 1000


@pytest.mark.parametrize(("left_s", "waited_s"), [(-1, 20), (100, 100), (float("inf"), 600)])
def test_a_silent_guest_does_not_hold_the_final_model_beyond_the_time_limit(left_s, waited_s):
    federation = SmallFederation()
    federation.change_answers("guest-1", lambda data: None)
    federation.drive(federation.rounds.hand_out_model(left_s))
    assert federation.link.now_s == pytest.approx(waited_s, abs=0.01)
    assert "sent to guest-1, but" in federation.events("warning")[0]["text"]
