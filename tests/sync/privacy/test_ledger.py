import errno

import pytest

from coterie.errors import CheckpointError, JobError
from coterie.sync.privacy.accountant import Budget, Releases
from coterie.sync.privacy.ledger import BudgetSpent, LedgerFile

BUDGET, ROUND = Budget(2, 1e-5), Releases(4.0, 1.0)  # enough for four


@pytest.fixture
def path(tmp_path):
    LedgerFile(tmp_path / "privacy.json", BUDGET).charge(ROUND)
    return tmp_path / "privacy.json"


def test_it_stops_at_the_budget_across_restarts(path):
    for _ in range(3):
        LedgerFile(path, BUDGET).charge(ROUND)
    with pytest.raises(BudgetSpent, match=r"epsilon is 1\.99 of 2"):
        LedgerFile(path, BUDGET).charge(ROUND)
    assert LedgerFile(path, BUDGET).ledger.num_releases == 4


def test_what_was_once_allowed_is_not_allowed_on_top_of_more():
    file = LedgerFile(None, BUDGET)
    assert file.allows(Releases(4.0, 1.0, 4))
    file.charge(Releases(5.0, 1.0))
    assert not file.allows(Releases(4.0, 1.0, 4))


def test_an_older_checkpoint_gives_nothing_back(path):
    file = LedgerFile(path, BUDGET)
    older = file.ledger.as_json()
    file.charge(ROUND)
    assert LedgerFile(path, BUDGET, older).ledger.num_releases == 2
    path.unlink()
    with pytest.raises(CheckpointError, match="missing or older"):
        LedgerFile(path, BUDGET, older)


def test_the_budget_cannot_be_raised(path):
    with pytest.raises(JobError, match="guests agreed"):
        LedgerFile(path, Budget(3, 1e-5))


def test_damage_is_noticed(path):
    data = path.read_bytes()
    for at in range(len(data)):
        for damaged in (data[:at], data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]):
            path.write_bytes(damaged)
            with pytest.raises(CheckpointError, match="privacy ledger"):
                LedgerFile(path, BUDGET)


def test_a_full_disk_keeps_the_ledger_and_stops_the_release(path, monkeypatch):
    def write_half(file, data):
        file.write_text(data[:20].decode())
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(type(path), "write_bytes", write_half)
    with pytest.raises(CheckpointError, match="Nothing was released"):
        LedgerFile(path, BUDGET).charge(ROUND)
    assert LedgerFile(path, BUDGET).ledger.num_releases == 1
