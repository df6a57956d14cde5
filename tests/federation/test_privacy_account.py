"""A guest's budget follows its data, whatever happens to keys, names, folders and processes."""

import functools
import json
import math
import os
import random
import shutil
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from statistics import NormalDist
from types import SimpleNamespace

import pytest
from typer.testing import CliRunner

from coterie.cli import app
from coterie.config.guest_data import GuestDataFile
from coterie.errors import CheckpointError, JobError
from coterie.federation.guest_run import GuestRun
from coterie.federation.messages import FinalModel, Train, Update
from coterie.federation.own_data import OwnData
from coterie.federation.privacy_account import PrivacyAccount, data_labels
from coterie.federation.shared_values import to_bytes
from coterie.sync.privacy.accountant import Budget, Releases
from coterie.sync.privacy.ledger import BudgetSpent, LedgerFile
from tests.support.federations import SmallFederation

MODULE = SmallFederation.__module__
DATA = f"{MODULE}:samples"
FOUR_ROUNDS = {"epsilon": 2, "noise": 4, "unit": "record"}
BUDGET = Budget(2, 1e-5)
ROUND = Releases(4.0, 1.0)


@pytest.fixture(autouse=True)
def site(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))
    monkeypatch.setattr(os, "fsync", id)


def join(folder, num_rounds=9, run="first", name="ann", privacy=FOUR_ROUNDS, **keys):
    """Return how many updates a guest sends when it is asked for so many rounds."""
    owner = SmallFederation(guests=1, privacy=privacy).owner
    terms = owner.terms().model_copy(update={"budget_id": run})
    payload = to_bytes(owner.first_values_N)
    requests = [Train(ticket=n, round=n, payload=payload) for n in range(1, num_rounds + 1)]
    requests.append(FinalModel(ticket=99, payload=payload))
    sent = []
    data = OwnData(GuestDataFile(**{"train": DATA, **keys}), terms, terms.job_at("."))
    connection = SimpleNamespace(join=id, receive=lambda: requests.pop(0), send=sent.append)
    GuestRun(name, data, [MODULE], Path(folder), print).take_part(connection)
    return sum(isinstance(message, Update) for message in sent)


def store_old_ledger(folder, num_rounds, unit="record"):
    """Write what releases up to 0.16 left in a run folder."""
    Path(folder).mkdir(parents=True)
    Path(folder, "job.yaml").write_text(f"privacy: {{epsilon: 2, unit: {unit}}}")
    LedgerFile(Path(folder, "privacy.json"), BUDGET).charge(Releases(4.0, 1.0, num_rounds))


def shown_epsilon(data=DATA):
    return json.loads(CliRunner().invoke(app, ["privacy", data, "--json"]).stdout)["epsilon"]


def open_ledger(folder, labels, run="first", limit=BUDGET):
    folder.mkdir(parents=True, exist_ok=True)
    ledger = LedgerFile(folder / "privacy.json", BUDGET)
    account = PrivacyAccount(labels, limit)
    account.attach(ledger, folder, run, "ann")
    return ledger, account


@functools.cache
def true_epsilon(precision):
    """Solve the Gaussian mechanism's exact δ(ε) = 1e-5. `precision` is the sum of 1 / noise²."""
    mu = math.sqrt(precision)
    cdf = NormalDist().cdf
    low, high = 0.0, 20.0
    while mu and high - low > 1e-6:
        middle = (low + high) / 2
        delta = cdf(mu / 2 - middle / mu) - math.exp(middle) * cdf(-mu / 2 - middle / mu)
        low, high = (middle, high) if delta > 1e-5 else (low, middle)
    return low


@pytest.mark.slow
@pytest.mark.parametrize(
    "second",
    [
        {"folder": "runs/small-ann-2"},
        {"folder": "runs/copy-bob-2", "run": "second", "name": "bob"},
        {"folder": "elsewhere/small-ann-2", "run": "second"},
    ],
)
def test_new_keys_names_and_folders_refund_nothing(second, capsys):
    assert [join("runs/small-ann-1", 3), join(**second)] == [3, 1]
    assert "1.99 of 2" in capsys.readouterr().out


@pytest.mark.parametrize("lost", ["config", "runs"])
def test_either_copy_is_enough(lost):
    join("runs/small-ann-1", 3)
    shutil.rmtree(lost)
    assert join("runs/small-bob-1", run="second", name="bob") == 1
    shutil.rmtree(lost)
    assert join("runs/small-bob-2", run="third", name="bob") == 0


def test_a_higher_limit_allows_new_runs_but_extends_none(capsys):
    runs = enumerate(["first", "first", "second", "third"])
    assert [join(f"runs/{n}", run=run, max_epsilon=3) for n, run in runs] == [4, 0, 4, 0]
    assert "`max_epsilon`" in capsys.readouterr().out
    assert shown_epsilon() == pytest.approx(true_epsilon(8 / 16), abs=1e-4)


def test_the_terms_cannot_weaken_the_limit():
    assert join("runs/a", privacy=FOUR_ROUNDS | {"epsilon": 9, "delta": 0.01}, max_epsilon=2) == 4
    for privacy in (None, FOUR_ROUNDS | {"unit": "guest"}):
        with pytest.raises(JobError, match="no record-level privacy"):
            join("runs/b", privacy=privacy, max_epsilon=2)


def test_other_data_has_its_own_budget_unless_it_is_declared_the_same():
    other = [{"call": DATA, "with": {"seed": seed}} for seed in (1, 2)]
    assert join("runs/a", dataset="patients") == 4
    assert join("runs/b", name="bob", train=other[0]) == 4
    assert join("runs/c", run="second", train=other[1], dataset="patients") == 0


@pytest.mark.parametrize("file", ["data.csv", "data/part.csv"])
def test_data_is_recognised_after_an_edit_and_then_a_move(file):
    source = Path(Path(file).parts[0])
    Path(file).parent.mkdir(exist_ok=True)
    for rows in ("1", "1\n2"):
        Path(file).write_text(rows)
        open_ledger(Path(f"runs/{len(rows)}"), data_labels(source, "."), rows)[0].charge(ROUND)
    source.rename(f"moved{source.suffix}")
    assert shown_epsilon(f"moved{source.suffix}") == pytest.approx(true_epsilon(2 / 16), abs=1e-4)


def test_old_ledgers_count_once_but_not_those_of_the_owner_or_other_guests():
    store_old_ledger("runs/small-ann-1", 1)
    store_old_ledger("runs/renamed-anna-2", 1)
    store_old_ledger("runs/small", 4, unit="guest")
    assert shown_epsilon() == pytest.approx(true_epsilon(2 / 16), abs=1e-4)
    store_old_ledger("runs/small-bob-1", 4)
    assert join("runs/small-ann-1", 1, run="") == 1
    Path("runs").rename("moved")
    assert join("moved/small-ann-3", run="", max_epsilon=9) == 1


def test_a_damaged_or_unwritable_account_stops_the_guest(monkeypatch):
    join("runs/a", 1)
    Path("config/coterie/privacy.json").write_text("{}")
    with pytest.raises(CheckpointError, match="spent budget is unknown"):
        join("runs/b")
    monkeypatch.setenv("XDG_CONFIG_HOME", "runs/a/job.yaml")
    with pytest.raises(CheckpointError, match="XDG_CONFIG_HOME"):
        join("runs/b")


def test_simultaneous_runs_share_the_limit():
    def release(run):
        with suppress(BudgetSpent):
            open_ledger(Path("runs", run), {"data"}, run)[0].charge(ROUND)
            return 1
        return 0

    with ThreadPoolExecutor(8) as threads:
        assert sum(threads.map(release, "abcdefgh")) == 4


class Killed(BaseException):
    pass


@pytest.mark.smoke
@pytest.mark.parametrize("seed", range(200))
def test_no_history_understates_epsilon(seed, monkeypatch):
    """A kill may come before any write, and between the last write and the release."""
    generator = random.Random(seed)
    replace = os.replace

    def maybe_kill():
        if generator.random() < 0.07:
            raise Killed

    run = generator.choice(["", "first"])
    folder = Path("runs/small-ann-0")
    limit = Budget(generator.choice([2, 3]), 1e-5)
    released = Counter()
    if not run:
        store_old_ledger(folder, 2)
        released[run] = 2 / 16
    monkeypatch.setattr(os, "replace", lambda *paths: maybe_kill() or replace(*paths))
    for number in range(1, 7):
        change = generator.choice(["resume", "keys", "keys", "run", "run and keys", "home"])
        run = str(number) if "run" in change else run
        folder = Path(f"runs/job{number}-ann-{number}") if "keys" in change else folder
        if change == "home":
            shutil.rmtree("config", ignore_errors=True)
        with suppress(Killed, BudgetSpent):
            ledger, account = open_ledger(folder, {"data"}, run, limit)
            for _ in range(generator.randint(1, 3)):
                noise = generator.choice([4.0, 8.0])
                ledger.charge(Releases(noise, 1.0))
                maybe_kill()
                released[run] += noise**-2
                assert true_epsilon(released[run]) <= account.run_epsilon <= BUDGET.epsilon
                assert true_epsilon(released.total()) <= account.epsilon <= limit.epsilon
    account = PrivacyAccount({"data"}, limit)
    account.load(Path("runs"))
    assert 0 < true_epsilon(released.total()) <= account.epsilon
