import itertools
from collections import Counter

import numpy as np
import pytest
import torch
from torch.utils.data import Subset, TensorDataset

import coterie
from coterie.config.guest_data import GuestDataFile
from coterie.config.job import load_job
from coterie.errors import JobError
from coterie.federation import private_scores
from coterie.federation.messages import FinalModel
from coterie.federation.own_data import OwnData
from coterie.federation.owner import OwnerAgent
from coterie.federation.simulated import simulated_data
from coterie.federation.splits import hold_out, public_sizes, split_among
from coterie.federation.terms import Terms
from coterie.sync.privacy.mechanism import GRID
from coterie.tasks.datasets.passes import Transformed
from tests.support.federations import SmallFederation, samples, small_job, small_task

PAIRS = [(number, number % 2) for number in range(200)]
PRIVACY = {"epsilon": 8, "unit": "record", "noise": 4}
TABLE = {
    "kind": "table",
    "label": "y",
    "classes": ["no", "yes"],
    "columns": [{"name": name, "categories": ["a", "b"]} for name in "uv"],
}


def job(split="distinct", **changes):
    return small_job({"guests": 1, "split": split}, **changes)


def copies(num=12, times=10):
    return TensorDataset(*(torch.cat([each] * times) for each in samples(num).tensors))


def categories(num=200):
    inputs = torch.randint(2, (num, 2), generator=torch.Generator().manual_seed(0))
    return TensorDataset(inputs.float(), inputs[:, 0] ^ inputs[:, 1])


def rows(part):
    return Counter(tuple(part[n][0].tolist()) for n in range(len(part or ())))


class Augmented(torch.utils.data.Dataset):
    def __init__(self, draw):
        self.rows, self.draw = copies(), draw

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        return {"values": self.rows[index][0] + self.draw(), "name": "北京"}


@pytest.mark.parametrize("dirichlet", [None, 0.05])
def test_each_sample_has_one_guest_and_each_guest_a_sample(dirichlet):
    parts = split_among(PAIRS, 20, dirichlet, seed=1)
    assert sorted(PAIRS[n] for part in parts for n in part) == PAIRS
    assert min(map(len, parts)) == (1 if dirichlet else 10)


def test_more_guests_than_samples_are_refused():
    with pytest.raises(JobError, match="200 samples are too few for 201 guests"):
        split_among(PAIRS, 201, None, seed=0)


@pytest.mark.parametrize("privacy", [None, PRIVACY])
@pytest.mark.parametrize(
    "form",
    [
        lambda data: data,
        lambda data: [(inputs.numpy(), int(label)) for inputs, label in data],
        lambda data: Subset(data, range(len(data))[::-1]),
    ],
)
def test_duplicates_stay_on_one_side(form, privacy):
    notes = []
    train, test = map(rows, hold_out(form(copies()), 0.3, job(privacy=privacy), notes.append))
    assert train + test == rows(copies())
    assert test
    assert not train.keys() & test.keys()
    assert notes == ["Duplicates stay on one side of the split. 108 of 120 samples repeat."]


@pytest.mark.parametrize(
    "make",
    [lambda: Augmented(lambda: torch.rand(1)), lambda: Transformed(copies(), torch.rand_like)],
)
def test_augmentation_hides_no_duplicate(make):
    assert {n % 12 for n in hold_out(make(), 0.1, job())[1].indices} == {
        n % 12 for n in hold_out([*copies()], 0.1, job())[1].indices[:1]
    }


@pytest.mark.parametrize("data", [Augmented(itertools.count().__next__), [object()] * 120])
def test_samples_that_cannot_be_compared_are_split_by_position_with_a_warning(data):
    notes = []
    assert hold_out(data, 0.2, job(), notes.append)[1].indices == hold_out(data, 0.2)[1].indices
    assert "cannot be compared" in notes[0]


@pytest.mark.parametrize(("split", "data"), [(None, [*copies(20)]), ("distinct", PAIRS)])
def test_earlier_runs_and_data_without_duplicates_keep_their_split(split, data):
    order, notes = np.random.default_rng(0).permutation(200).tolist(), []
    train, test = hold_out(data, 0.2, job(split), notes.append)
    assert (train.indices, test.indices) == (order[40:], order[:40])
    assert ("40 of 40 held-out samples also occur" in "".join(notes)) == (split is None)


@pytest.mark.parametrize("changes", [{}, {"task": TABLE, "privacy": PRIVACY}])
def test_a_table_of_a_few_categories_trains_on_every_combination(changes):
    assert [len(rows(part)) for part in hold_out(categories(), 0.2, job(**changes))] == [4, 4]


@pytest.mark.parametrize(
    ("data", "changes"), [(samples(40), {}), (copies(20, 2), {}), (categories(40), {"task": TABLE})]
)
def test_with_record_privacy_no_record_moves_another(data, changes):
    private = job(privacy=PRIVACY, **changes)
    whole = [*map(rows, hold_out(data, 0.2, private))]
    for gone in range(len(data)):
        others = Subset(data, [n for n in range(len(data)) if n != gone])
        parts = map(rows, hold_out(others, 0.2, private))
        assert not any(part - before for part, before in zip(parts, whole, strict=True))


def test_with_record_privacy_the_owner_does_not_learn_how_many_records_are_held_out(monkeypatch):
    monkeypatch.setattr(private_scores, "noisy_sum", lambda total, clip, _: total * clip / GRID)
    monkeypatch.setattr(private_scores, "_charge", lambda ledger: 1.0)
    told, real = set(), set()
    for data in samples(40), samples(40, 1), copies(10, 4), copies(1, 40):
        settings = {"split": "distinct", "scored_by": "guests"}
        run = SmallFederation(data={"ann": data}, privacy=PRIVACY, **settings)
        guest = run.link.guests["ann"]
        run.play()
        request = FinalModel(payload=run.state.values_N.numpy().tobytes())
        receipt = guest.answer(request)
        charged = guest.records.ledger_file.ledger.entries[0]
        told.add((guest.num_samples, receipt.weight, charged.rate, charged.count))
        real.add(guest.task.num_train)
        if guest.scores:
            loss = guest.scores["test_loss"]
            assert receipt.scores["capped_loss"] == pytest.approx(loss, abs=1e-3)
    assert told == {(32, 8, 0.5, 2)}
    assert 40 in real
    assert len(real) > 2
    assert public_sizes(hold_out(samples(40), 0.2, job())[0]) is None


def test_simulated_guests_do_not_train_on_what_others_hold_out():
    task = type(small_task())("copies", small_task().build, copies(30, 4), samples())
    owner = OwnerAgent(small_job({"guests": 3, "split": "distinct", "scored_by": "guests"}), task)
    parts = simulated_data(owner, None).values()
    train, test = (sum(map(rows, side), Counter()) for side in zip(*parts, strict=True))
    assert (len(train), len(test), (train + test).total()) == (24, 6, 120)


@pytest.mark.parametrize("split", [None, "distinct"])
def test_a_real_guest_follows_the_split_of_the_terms(split):
    terms = OwnerAgent(job(split), small_task()).terms()
    assert Terms.of(job(split)).job["federation"]["split"] == split
    own = OwnData(GuestDataFile(train=f"{__name__}:copies"), terms, terms.job_at("."))
    train, test = map(rows, own.load())
    assert bool(train.keys() & test.keys()) == (split is None)


def test_a_new_run_keeps_duplicates_together_and_a_resumed_one_keeps_its_split(tmp_path):
    def run(rounds, resume=None, **settings):
        given = small_task(), torch.optim.SGD, 16, {"rounds": rounds}, 2
        options = {"runs": tmp_path, "resume": resume, "show": len, "federation": settings}
        folder = coterie.federate(*given, **options).folder
        return folder, load_job(folder / "job.yaml").federation.split

    folder, split = run(1)
    assert (split, run(2, folder)[1]) == ("content", "content")
    folder, split = run(1, split="random")
    assert (split, run(2, folder)[1]) == ("random", "random")
    with pytest.raises(JobError, match=r"began with `federation\.split: random`"):
        run(3, folder, split="distinct")
