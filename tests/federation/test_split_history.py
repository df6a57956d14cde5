"""No sample that a federation has trained on is scored after its data has changed."""

import random
import shutil
from types import SimpleNamespace

import numpy as np
import pytest
import torch

import coterie
from coterie.config.guest_data import GuestDataFile
from coterie.errors import JobError
from coterie.federation import simulated
from coterie.federation.chats import _choose_for_owner
from coterie.federation.guest_run import GuestRun
from coterie.federation.messages import FinalModel
from coterie.federation.own_data import OwnData
from coterie.federation.owner import OwnerAgent
from coterie.federation.split_history import LINEAGE_FILE, SplitHistory
from coterie.federation.splits import hold_out, with_own_test
from tests.support.federations import samples, small_job, small_task

PRIVACY = {"epsilon": 8, "unit": "record", "noise": 4}
ROWS = [(inputs, int(label)) for inputs, label in samples(300)]
CURRENT = []


def current():
    return CURRENT


def job(split="content", **changes):
    return small_job({"guests": 1, "split": split}, **changes)


def changed(seed, size):
    rows = [(x, label ^ (n % 7 == seed)) for n, (x, label) in enumerate(ROWS[:size])]
    random.Random(seed).shuffle(rows)
    return rows


def inputs(part):
    return {part[n][0][0].item() for n in range(len(part or ()))}


def continued(history):
    return SplitHistory(history.record())


@pytest.mark.slow
@pytest.mark.parametrize("privacy", [None, PRIVACY])
@pytest.mark.parametrize("split", ["content", "distinct", "random", None])
def test_sorting_extending_and_relabelling_move_no_trained_sample(split, privacy):
    history, trained = SplitHistory(), set()
    for seed, size in enumerate([4, 60, 60, 100, 80, 300]):
        train, test = hold_out(changed(seed, size), 0.2, job(split, privacy=privacy), None, history)
        trained |= inputs(train)
        assert not trained & inputs(test)
        history = continued(history)
    assert len(test) > 30


@pytest.mark.parametrize("split", ["content", "distinct", "random"])
def test_the_same_data_keeps_its_split(split):
    history, data = SplitHistory(), [*ROWS[:30], *ROWS[:40], *changed(1, 20)]
    first = hold_out(data, 0.2, job(split), None, history)[1].indices
    assert hold_out(data, 0.2, job(split), None, continued(history))[1].indices == first


def test_a_higher_holdout_scores_no_trained_sample():
    history = SplitHistory()
    test = hold_out(ROWS, 0.2, job(), None, history)[1]
    assert inputs(hold_out(ROWS, 0.5, job(), None, continued(history))[1]) == inputs(test)
    history, private = SplitHistory(), job(privacy=PRIVACY)
    hold_out(ROWS, 0.2, private, None, history)
    with pytest.raises(JobError, match=r"`holdout` can be at most 0\.2"):
        hold_out(ROWS, 0.5, private, None, continued(history))


@pytest.mark.slow
def test_with_record_privacy_no_record_moves_another_in_a_continued_run():
    def held(rows):
        history, private = SplitHistory(), job(privacy=PRIVACY)
        hold_out(rows[:20], 0.2, private, None, history)
        return inputs(hold_out(rows, 0.2, private, None, continued(history))[1])

    whole = held(ROWS[:40])
    for gone in range(40):
        assert held(ROWS[:gone] + ROWS[gone + 1 : 40]) == whole - inputs([ROWS[gone]])


def test_samples_that_move_into_the_test_data_are_not_scored():
    history = SplitHistory()
    with_own_test(ROWS[:50], ROWS[50:60], job(), history)
    test = with_own_test(ROWS[:40], ROWS[40:60], job(), continued(history))[1]
    assert inputs(test) == inputs(ROWS[50:60])
    with pytest.raises(JobError, match="trained on 10 of your test samples"):
        with_own_test(ROWS[:40], ROWS[40:60], job(privacy=PRIVACY), continued(history))


def test_samples_that_cannot_be_recognised_need_test_data():
    with pytest.raises(JobError, match="own test data"):
        hold_out([object()] * 20, 0.2, job())


def test_the_owner_of_a_language_model_scores_no_trained_prompt():
    def record(prompt, response):
        ids = np.array([1, prompt, response])
        return [{"input_ids": ids, "labels": np.array([-100, -100, response])}]

    chats = job(task={"kind": "language_model", "model": "base", "train": "chats.jsonl"})
    history, trained = SplitHistory(), set()
    for response, size in enumerate([40, 40, 90]):
        prompts = np.random.default_rng(response).permutation(size)
        is_held = _choose_for_owner([record(n, response) for n in prompts], 0.2, chats, history)
        trained |= {*prompts[~is_held]}
        assert (is_held.sum(), trained & {*prompts[is_held]}) == (size // 5, set())
        history = continued(history)


@pytest.mark.parametrize("lost", ["runs", "config"])
def test_a_real_guest_finds_its_record_under_other_keys(tmp_path, monkeypatch, lost):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    owner = OwnerAgent(job(), small_task())
    final = FinalModel(ticket=1, payload=owner.first_values_N.numpy().tobytes())

    def take_part(folder, lineage_id, holdout):
        terms = owner.terms().model_copy(update={"lineage_id": lineage_id})
        file = GuestDataFile(train=f"{__name__}:current", holdout=holdout)
        data, screen = OwnData(file, terms, terms.job_at(".")), []
        run = GuestRun("ann", data, ["tests", __name__], tmp_path / "runs" / folder, screen.append)
        run.take_part(SimpleNamespace(join=id, receive=lambda: final, send=id))
        return screen[0]

    CURRENT[:] = changed(0, 100)
    assert "20 held out" in take_part("first", "family", 0.2)
    shutil.rmtree(tmp_path / lost, ignore_errors=True)
    CURRENT[:] = changed(1, 100)
    assert "20 held out" in take_part("branch", "family", 0.5)
    assert "50 held out" in take_part("unrelated", "other", 0.5)


@pytest.mark.slow
@pytest.mark.parametrize("is_shared", [True, False])
def test_simulated_guests_continue_on_changed_data(tmp_path, monkeypatch, is_shared):
    trained, held = set(), set()

    def noting(*arguments):
        train, test = hold_out(*arguments)
        trained.update(inputs(train))
        held.update(inputs(test))
        return train, test

    def run(rounds, size, holdout=0.2, **options):
        held.clear()
        rows = changed(rounds, size)
        task = coterie.Supervised("small", small_task().build, rows, samples(8, 1))
        guests = 3 if is_shared else {"ann": rows}
        options |= {"runs": tmp_path, "federation": {"simulation": {"holdout": holdout}}}
        result = coterie.federate(
            task, torch.optim.SGD, 16, {"rounds": rounds}, guests, show=len, **options
        )
        assert bool(held) == bool(holdout)
        assert not held & trained
        return result.folder

    monkeypatch.setattr(simulated, "hold_out", noting)
    first = run(1, 90)
    run(2, 120, resume=first)
    branch = run(1, 200, 0.4, start_from=first)
    assert (branch / LINEAGE_FILE).read_text() == (first / LINEAGE_FILE).read_text()
    run(2, 200, 0.0, resume=branch)
    with pytest.raises(JobError, match="has held out none"):
        run(3, 200, resume=branch)
