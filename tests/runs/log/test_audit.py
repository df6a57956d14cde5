"""The audit of a run: which samples were learned once, lost, repeated or not recorded."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from coterie.errors import CoterieError
from coterie.leases import cut_block
from coterie.runs.log.audit import audit


def finished(num_train: int, *leases: dict[str, Any]) -> list[dict[str, Any]]:
    committed = [{"kind": "committed", "data_epoch": 0, "leases": lease} for lease in leases]
    run, epoch = {"kind": "run", "num_train": num_train}, {"kind": "epoch", "data_epoch": 0}
    return [run, *committed, epoch]


@settings(max_examples=30)
@given(
    num_train=st.integers(1, 300),
    shares=st.dictionaries(st.sampled_from("abcd"), st.integers(1, 9), min_size=1),
    every=st.integers(1, 5),
)
def test_an_epoch_of_regular_leases_is_exact(
    num_train: int, shares: dict[str, int], every: int
) -> None:
    rounds = cut_block([(0, num_train)], shares, every)
    leases = [{m: lease.spans for m, lease in cut.items()} for cut in rounds]
    found = audit(finished(num_train, *leases))
    assert (found.is_exact, found.epochs) == (True, (0,))


@settings(max_examples=30)
@given(
    st.lists(st.tuples(st.integers(0, 30), st.integers(0, 30)).map(sorted), max_size=6),
    st.integers(1, 25),
)
def test_the_audit_equals_counting_each_sample(spans: list[list[int]], num_train: int) -> None:
    times = [sum(start <= k < stop for start, stop in spans) for k in range(num_train)]
    found = audit(finished(num_train, {"a": spans}))
    expected = times.count(0), sum(t > 1 for t in times)
    assert (found.num_lost, found.num_repeated) == expected


def test_unfinished_epochs_are_not_audited() -> None:
    learning = {"kind": "committed", "data_epoch": 1, "leases": {"a": [[0, 1]]}}
    found = audit([*finished(4, {"a": [[0, 4]]}), learning])
    assert (found.is_exact, found.epochs) == (True, (0,))


def test_epochs_are_audited_separately() -> None:
    second = [{**event, "data_epoch": 1} for event in finished(4, {"b": [[0, 2]]})[1:]]
    found = audit([*finished(4, {"a": [[0, 4]]}), *second])
    assert (found.num_lost, found.num_repeated, found.epochs) == (2, 0, (0, 1))
    assert not found.is_exact


def test_an_epoch_of_unknown_size_cannot_be_audited() -> None:
    with pytest.raises(CoterieError, match="num_train"):
        audit([{"kind": "run"}, {"kind": "epoch", "data_epoch": 0}])


def test_rounds_that_a_resumed_run_repeats_count_once() -> None:
    def learned(last_round: int, start: int, stop: int) -> dict[str, Any]:
        leases = {"a": [[start, stop]]}
        return {"kind": "committed", "last_round": last_round, "data_epoch": 0, "leases": leases}

    first = [{"kind": "task", "num_train": 10}, learned(1, 0, 5), learned(2, 5, 10)]
    done = {"kind": "epoch", "data_epoch": 0}
    again = [{"kind": "run", "resumed_round": 1}, learned(2, 5, 10), done]
    found = audit([*first, done, *again])
    assert (found.is_exact, found.epochs) == (True, (0,))
    assert audit([*first, done, learned(2, 5, 10)]).num_repeated == 5
    assert audit([*first, done, *again[:2]]).epochs == ()


def test_summaries_contain_positions() -> None:
    spans = [[0, 2], [3, 4], [3, 6], [5, 8]]
    (found,) = audit(finished(9, {"a": spans})).epoch_audits
    assert (found.lost, found.repeated) == (((2, 3), (8, 9)), ((3, 4), (5, 6)))
    assert found.summary == (
        "Epoch 1: of its 9 samples 2 were never learned (positions 2, 8) "
        "and 2 more than once (3, 5)."
    )


def test_summaries_list_a_limited_number_of_spans() -> None:
    (found,) = audit(finished(40, {"a": [[n, n + 1] for n in range(0, 40, 2)]})).epoch_audits
    assert found.summary.endswith("never learned (positions 1, 3, 5, 7, 9, 15 more spans).")


def test_a_summary_can_contain_only_repetitions() -> None:
    (found,) = audit(finished(4, {"a": [[0, 4]], "b": [[1, 2]]})).epoch_audits
    assert found.summary == "Epoch 1: of its 4 samples 1 was learned more than once (position 1)."


@pytest.mark.parametrize("leases", [None, [1], {"a": [[1, 2, 3]]}, {"a": 5}])
def test_invalid_leases_cannot_be_audited(leases: object) -> None:
    with pytest.raises(CoterieError, match="Audit the log as Coterie wrote it"):
        audit(finished(4, leases))  # type: ignore[arg-type]


ALONE = {"kind": "run", "num_train": 10, "strategy": "plain torch loop"}


def ended(data_epoch: int) -> dict[str, Any]:
    return {"kind": "epoch", "data_epoch": data_epoch}


def committed(data_epoch: int, start: int, stop: int, last_round: int = 1) -> dict[str, Any]:
    leases = {"a": [[start, stop]]}
    return {
        "kind": "committed",
        "last_round": last_round,
        "data_epoch": data_epoch,
        "leases": leases,
    }


def test_samples_that_old_runs_on_one_device_did_not_log_are_not_lost() -> None:
    found = audit([ALONE, ended(0), ended(1), {"kind": "checkpoint"}])
    assert (found.num_lost, found.num_unrecorded, found.is_exact) == (0, 20, False)
    assert found.epoch_audits[1].summary == (
        "Epoch 2: of its 10 samples 10 have no record (positions 0 to 9)."
    )


def test_an_epoch_that_an_old_run_on_one_device_began_has_a_gap() -> None:
    group = {"kind": "run", "num_train": 10}
    begun, rest = [ALONE, {"kind": "checkpoint"}], [committed(0, 4, 10), ended(0)]
    later = [committed(1, 0, 9), ended(1)]
    found = audit([*begun, group, *rest, *later])
    assert [epoch.unrecorded for epoch in found.epoch_audits] == [((0, 4),), ()]
    assert [epoch.lost for epoch in found.epoch_audits] == [(), ((9, 10),)]


def test_a_run_on_one_device_that_logs_its_samples_is_exact() -> None:
    found = audit(
        [ALONE, committed(0, 0, 4), {"kind": "checkpoint"}, committed(0, 4, 10), ended(0)]
    )
    assert found.is_exact


def progress(**row: Any) -> dict[str, Any]:
    return {"kind": "progress", "pupils": {"greek": {"agent": "a", "steps": 9, **row}}}


@pytest.mark.parametrize(
    ("num_samples", "summary"),
    [
        (25, "greek: each of its 10 samples was learned once in each of 2 epochs."),
        (22, "greek: of the 10 samples in each of 2 epochs 3 were never learned."),
        (26, "greek: of the 10 samples in each of 2 epochs 1 was learned more than once."),
    ],
)
def test_learners_of_separate_tasks_are_audited_by_their_counts(
    num_samples: int, summary: str
) -> None:
    found = audit([{"kind": "run"}, progress(samples=num_samples, epochs=2.5, num_train=10)])
    assert [learner.summary for learner in found.learner_audits] == [summary]
    assert found.is_exact == (num_samples == 25)


def test_learners_in_their_first_epoch_or_of_older_logs_are_not_audited() -> None:
    assert audit([progress(samples=9, epochs=0.9, num_train=10)]).learner_audits == ()
    assert audit([progress()]).learner_audits == ()


@pytest.mark.parametrize(("start", "counts"), [(4, (0, 0)), (5, (1, 0)), (2, (0, 2))])
def test_a_run_that_branches_within_an_epoch_owes_only_the_remaining_samples(start, counts):
    run = {"kind": "run", "num_train": 10, "resumed_round": 2, "remaining": {"0": [[4, 10]]}}
    trained = {"kind": "committed", "last_round": 3, "data_epoch": 0}
    events = [
        run,
        trained | {"leases": {"a": [[start, 8]]}},
        run | {"resumed_round": 3, "remaining": {"0": [[8, 10]]}},
        trained | {"last_round": 4, "leases": {"a": [[8, 10]]}},
        {"kind": "epoch", "data_epoch": 0},
    ]
    found = audit(events)
    assert (found.num_lost, found.num_repeated) == counts
