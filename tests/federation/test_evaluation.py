"""Owner and guests receive the model that was scored, whoever has the held-out data."""

import shutil
from pathlib import Path

import pytest
import torch
import torch.nn.functional as F
from torch.utils.data import TensorDataset

import coterie
from coterie.config.guest_data import GuestDataFile
from coterie.config.job import parse_job
from coterie.errors import JobError
from coterie.federation.evaluation import combine_scores
from coterie.federation.messages import Evaluate, Refusal
from coterie.federation.own_data import OwnData
from coterie.federation.owner import OwnerAgent, owner_task
from coterie.federation.simulated import SimulatedLink
from coterie.federation.table_scores import check_table_means
from coterie.launch.federate import launch_federation
from coterie.runs.log.shown_metrics import shown_metrics
from coterie.sync.privacy.accountant import Budget
from coterie.sync.privacy.ledger import LedgerFile
from tests.support import delivered
from tests.support.federations import (
    SmallFederation,
    net,
    real_federation,
    samples,
    small_job,
    small_task,
)

PARTS = SmallFederation.__module__
COLUMNS = [
    {"name": "age", "bins": [18, 30, 40, 50, 60, 80]},
    {"name": "city", "categories": ["Oslo", "Lima", "北京"], "other": True},
    {"name": "note", "type": "text"},
]
FILES = {"train": "rows.csv", "test": "held.csv"}


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    delivered.write_rows("age", "city", "note", "answer")


def table_job(guests, task=(), **keys):
    table = {"kind": "table", "label": "answer", "classes": delivered.CLASSES, "columns": COLUMNS}
    job = {
        "name": "sites",
        "task": table | dict(task),
        "optimizer": {"call": "torch.optim:Adam", "with": {"lr": 0.01}},
        "batch": 16,
        "until": {"rounds": 6},
        "federation": {"guests": [*guests]},
        "root": str(Path.cwd()),
    }
    return parse_job(job | keys)


@pytest.mark.parametrize("owners", [{"test": "held.csv"}, {}], ids=["owner", "guests"])
@pytest.mark.smoke
def test_the_owner_and_a_guest_reproduce_the_printed_score(owners):
    header, *rows = Path("held.csv").read_text("utf-8").splitlines(keepends=True)
    for name, part in (("ann", rows[:5]), ("bob", rows[5:])):
        Path(f"{name}.csv").write_text("".join([header, *part]), "utf-8")
    files = {name: {"train": "rows.csv", "test": f"{name}.csv"} for name in ("ann", "bob")}
    result, guests = real_federation(table_job(files, owners, best="test_loss"), files)
    printed = delivered.best_metrics(result.summary)
    for run in (result.folder, guests["ann"].folder):
        delivered.check_row(run, printed, delivered.Rows("held.csv", "answer", delivered.CLASSES))
    assert "constant prediction" in result.summary["baseline"][0]["warning"]


@pytest.mark.slow
@pytest.mark.parametrize("task", [{}, {"label": "amount", "classes": None, "label_std": 500}])
def test_metrics_that_are_not_means_cover_the_rows_of_unequal_guests(task):
    delivered.write_rows(task.get("label", "answer"), "age", "city", "note")
    header, *rows = Path("rows.csv").read_text("utf-8").splitlines(keepends=True)
    for name, part in (("a", sorted(rows)[:25]), ("b", sorted(rows)[25:])):
        Path(f"{name}.csv").write_text("".join([header, *part]), "utf-8")
    files = {name: dict.fromkeys(FILES, f"{name}.csv") for name in "ab"}
    result, _ = real_federation(table_job(files, task, until={"rounds": 1}), files)
    found = delivered.command("evaluate sites rows.csv")
    printed = shown_metrics(result.summary["metrics"])
    del printed["test_loss"]
    assert printed == pytest.approx({name: found[name] for name in printed}, rel=1e-5)
    assert result.summary["baseline"][0]["value"] == pytest.approx(found.get("trivial_accuracy", 0))


@pytest.mark.parametrize("payload", [b"", bytes(48), b"\xff" * 48, bytes(49)])
def test_impossible_means_are_refused(payload):
    with pytest.raises(Refusal):
        check_table_means(table_job("a").task, payload)


@pytest.mark.slow
def test_a_resumed_run_hands_out_the_best_weights_from_before():
    job = table_job(["ann"], {"test": "held.csv"}, best="test_loss")
    first, _ = real_federation(job, {"ann": FILES})
    shutil.rmtree("guests")
    longer = job.model_copy(update={"until": {"rounds": 7}})
    second, guests = real_federation(longer, {"ann": FILES}, first.folder)
    assert second.summary["best"] == first.summary["best"]
    kept, given = (coterie.load(each.folder).state_dict() for each in (second, guests["ann"]))
    torch.testing.assert_close(given, kept, rtol=0, atol=0)


@pytest.mark.slow
def test_a_resume_with_other_test_data_evaluates_the_best_weights_again():
    shutil.copy("rows.csv", "copy.csv")
    easy, hard = (table_job("a", {"train": "copy.csv", "test": each}) for each in FILES.values())
    first = launch_federation(easy, True, Path("runs"), None, len)
    second = launch_federation(hard, True, Path("runs"), first.folder, len)
    found = delivered.Rows("held.csv", "answer", delivered.CLASSES).load(first.folder)
    assert second.summary["best"][0]["value"] == pytest.approx(found["accuracy"])


@pytest.mark.parametrize("sign", [1, -1])
def test_a_guest_gets_the_personal_values_that_suit_the_best_weights(sign):
    run = SmallFederation(guests=1, personal=["2.*"])
    guest, values = run.link.guests["guest-0"], run.owner.trainer.values
    best_N = run.values_after(2)
    earlier = values.read_personal()
    run.rounds.best_round = 2
    run.play(3)
    newest = guest.memory[5]["personal"]
    newest["2.weight"] *= sign
    next(run.rounds.hand_out_model(best_N=best_N))
    guest.load_model(run.roster.outbox[-1][1])
    torch.testing.assert_close(values.read_personal(), newest if sign > 0 else earlier)
    assert torch.equal(values.read(), best_N)


def test_a_resumed_run_waits_for_its_guests_until_the_deadline():
    run = SmallFederation(guests=2)
    run.play()
    run.roster.present.clear()
    quorum, everyone = run.rounds.gather()
    run.roster.join("guest-0")
    assert (quorum.is_over(), everyone.is_over(), everyone.timeout_s) == (True, False, 600)


def simulate(guests, until, **options):
    options |= {"federation": {"scored_by": "guests", **options.get("federation", {})}, "show": len}
    return coterie.federate(
        small_task(), lambda p: torch.optim.SGD(p, 0.3), 16, until, guests, **options
    )


def test_a_score_without_the_hardest_guest_does_not_stay_the_best(monkeypatch):
    inputs, labels = samples(8, 5).tensors
    held_out = {"easy": samples(24, 4), "hard": TensorDataset(inputs, 1 - labels)}
    answer_of, num_asked = SimulatedLink.answer_of, iter(range(99))

    def absent_once(link, name, request):
        is_absent = name == "hard" and isinstance(request, Evaluate) and next(num_asked) == 3
        return b"" if is_absent else answer_of(link, name, request)

    monkeypatch.setattr(SimulatedLink, "answer_of", absent_once)
    data = {name: (samples(64), test) for name, test in held_out.items()}
    result = simulate(data, {"rounds": 40, "patience": 6}, best="test_loss")
    inputs, labels = map(torch.cat, zip(*(each.tensors for each in held_out.values()), strict=True))
    (best,) = result.summary["best"]
    loss = F.cross_entropy(coterie.load(result.folder)(inputs), labels).item()
    assert best["value"] == pytest.approx(loss)
    assert result.summary["rounds"] == best["step"] + 6
    assert (result.folder / "best-earlier.safetensors").exists()


def test_guests_that_are_training_are_not_interrupted_for_scores():
    settings = {"buffer": 2, "simulation": {"speeds": {"guest-0": 0.2}}}
    summary = simulate(4, {"rounds": 12}, federation=settings).summary
    assert (summary["rounds"], summary["refusals"], len(summary["guest_scores"])) == (12, 0, 4)


def test_a_loss_that_is_not_finite_for_one_guest_is_not_averaged_away():
    assert combine_scores([{"test_loss": 1, "r2": 0.5}, {}], [1, 1], False) == {"r2": 0.5}


@pytest.mark.parametrize(
    "terms",
    [
        {},
        {"scored_by": "guests", "share_scores": False},
        {"scored_by": "guests", "privacy": {"epsilon": 8, "unit": "record", "noise": 4}},
    ],
)
def test_a_guest_evaluates_on_request_only_if_it_has_agreed_to(terms):
    with pytest.raises(Refusal, match="that the terms allow"):
        SmallFederation(**terms).link.guests["guest-0"].answer(Evaluate())


@pytest.mark.slow
def test_private_scores_are_noisy_and_charged_within_the_budget(monkeypatch):
    from coterie.federation import private_scores

    noises = []
    noisy_sum = private_scores.noisy_sum
    monkeypatch.setattr(
        private_scores, "noisy_sum", lambda s, c, noise: noises.append(noise) or noisy_sum(s, c, 0)
    )
    job = table_job(["ann"], until={"rounds": 2}, privacy={"epsilon": 4, "unit": "record"})
    result, guests = real_federation(job, {"ann": FILES})
    ledger = LedgerFile(guests["ann"].folder / "privacy.json", Budget(4, 1e-5)).ledger
    training, scores = ledger.entries
    assert (training.count, scores.count, scores.rate, [scores.noise]) == (8, 1, 1, noises)
    assert 3.6 < ledger.epsilon <= 4
    exact = delivered.Rows("held.csv", "answer", delivered.CLASSES).load(result.folder)
    exact["capped_loss"] = exact.pop("test_loss")
    assert result.summary["metrics"] == pytest.approx(exact, abs=1e-4)
    assert "may learn little" in " ".join(guests["ann"].screen)


def test_a_limit_that_needs_scores_is_refused_if_guests_send_none():
    with pytest.raises(JobError, match="nobody scores the rounds"):
        table_job("ab", until={"rounds": 2, "patience": 2}, privacy={"epsilon": 4})


def drifting_net():
    def shift(model, inputs, outputs):
        model.offset[0] += model.training
        return outputs + model.offset

    model = net()
    model.register_buffer("offset", torch.zeros(2))
    model.register_forward_hook(shift)
    return model


def test_guests_score_with_the_buffers_that_the_owner_has():
    job = small_job({"guests": ["ann"]}, task={"model": f"{__name__}:drifting_net"})
    result, guests = real_federation(job, {"ann": dict.fromkeys(FILES, f"{PARTS}:samples")})
    inputs, labels = samples().tensors
    for run in (result, guests["ann"]):
        loss = F.cross_entropy(coterie.load(run.folder)(inputs), labels).item()
        assert loss == pytest.approx(result.summary["best"][0]["value"])
    assert " ".join(guests["ann"].screen).count("does not share: offset") == 1


def named_samples():
    data = samples()
    data.classes = ["b", "a"]
    return data


def check_guest(train, **use):
    job = small_job({"guests": 1}, task={"model": f"{PARTS}:net", "use": use})
    owner = OwnerAgent(job, owner_task(job))
    own = OwnData(GuestDataFile(train=train), owner.terms(), owner.terms().job_at("."))
    data = own.load()
    own.check(own.task_on(*data), owner.trainer.model, data)
    return data


def test_an_owner_without_data_declares_what_guests_must_agree_on():
    Path("a.csv").write_text("z,y,x,w,label\n" + "1,2,3,4,b\n" * 5)
    train, _ = check_guest("a.csv", columns=[*"wxyz"], classes=[*"ab"])
    assert [each.tolist() for each in train[0]] == [[4, 3, 2, 1], 1]
    assert len(check_guest(f"{PARTS}:samples")[0]) == 13
    for train in ("a.csv", f"{__name__}:named_samples"):
        with pytest.raises(JobError, match=r"task\.use\.classes"):
            check_guest(train, columns=[*"wxyz"])
    with pytest.raises(JobError, match=r"Save a\.xlsx as CSV"):
        check_guest(shutil.copy("a.csv", "a.xlsx"))
    with pytest.raises(JobError, match="in the same order"):
        check_guest(f"{__name__}:named_samples", classes=[*"ab"])
