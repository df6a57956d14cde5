"""The privacy ledger. A release is charged on disk first, so a crash can only over-count."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter

from coterie.errors import CheckpointError, CoterieError, JobError
from coterie.machine.atomic_file import atomic_write
from coterie.runs.checkpoints.manifest import digest
from coterie.sync.privacy.accountant import Budget, Releases, spent_epsilon

LEDGER_FILE = "privacy.json"


class BudgetSpent(CoterieError):
    """A release would exceed the remaining privacy budget."""


@dataclass(frozen=True)
class Ledger:
    """A privacy budget, and the releases that have been charged to it.

    >>> Ledger(Budget(8, 1e-5)).plus(Releases(2.0, 0.5)).plus(Releases(2.0, 0.5, 3)).entries
    (Releases(noise=2.0, rate=0.5, count=4),)
    """

    budget: Budget
    entries: tuple[Releases, ...] = ()

    @property
    def epsilon(self) -> float:
        """The ε spent so far, at the budget's δ."""
        return spent_epsilon(self.entries, self.budget.delta)

    @property
    def num_releases(self) -> int:
        """The number of noisy sums."""
        return sum(entry.count for entry in self.entries)

    def plus(self, releases: Releases) -> Ledger:
        """Return the ledger with these releases added."""
        counts = self._counts()
        kind = (releases.noise, releases.rate)
        counts[kind] = counts.get(kind, 0) + releases.count
        return Ledger(self.budget, tuple(Releases(*kind, num) for kind, num in counts.items()))

    def covers(self, other: Ledger) -> bool:
        """Return whether this ledger contains all releases of another."""
        counts = self._counts()
        return all(num <= counts.get(kind, 0) for kind, num in other._counts().items())

    def as_json(self) -> dict[str, Any]:
        """Return the ledger as plain values, for a file or a checkpoint."""
        return {"budget": asdict(self.budget), "entries": [asdict(e) for e in self.entries]}

    def _counts(self) -> dict[tuple[float, float], int]:
        return {(entry.noise, entry.rate): entry.count for entry in self.entries}


_parse_ledger = TypeAdapter(Ledger).validate_python


class LedgerFile:
    """A ledger on disk with a single writer. Without a path, it is kept in memory.

    `committed` is the copy in the checkpoint that a run resumes from. It cannot replace the file,
    because after damage that checkpoint may be older than the last published model.
    """

    def __init__(self, path: Path | None, budget: Budget, committed: Any = None) -> None:
        self._path = path
        self.ledger = _read(path) if path is not None and path.exists() else Ledger(budget)
        self._affordable = Ledger(budget)  # known to fit the budget, which saves accounting
        if (stored := self.ledger.budget) != budget:
            raise JobError(
                f"The guests agreed to epsilon {stored.epsilon:g} and delta {stored.delta:g} "
                f"({path}), but the job now has {budget.epsilon:g} and {budget.delta:g}. Keep the "
                "agreed budget, or start a new run."
            )
        if committed is not None and not self.ledger.covers(_parse_ledger(committed)):
            raise _unusable(path, "is missing or older than the checkpoint")

    def allows(self, releases: Releases) -> bool:
        """Return whether the budget has room for these releases."""
        after = self.ledger.plus(releases)
        if not self._affordable.covers(after) and after.epsilon <= after.budget.epsilon:
            self._affordable = after
        return self._affordable.covers(after)

    def charge(self, releases: Releases) -> None:
        """Record releases before they are made, or raise BudgetSpent or CheckpointError."""
        after = self.ledger.plus(releases)
        if not self.allows(releases):
            raise BudgetSpent(
                f"The privacy budget is spent: epsilon is {self.ledger.epsilon:.3g} of "
                f"{after.budget.epsilon:g}, and another round would make it {after.epsilon:.3g}."
            )
        if self._path is not None:
            _write(self._path, after)
        self.ledger = after


def _checksum(values: object) -> str:
    return digest(json.dumps(values, sort_keys=True).encode())


def _write(path: Path, ledger: Ledger) -> None:
    values = ledger.as_json()
    try:
        with atomic_write(path, is_durable=True) as partial:
            partial.write_bytes(
                json.dumps({"ledger": values, "sha256": _checksum(values)}).encode()
            )
    except OSError as error:
        raise CheckpointError(
            f"The privacy ledger {path} could not be written: {error.strerror or error}. Nothing "
            "was released. Check the disk and its permissions."
        ) from error


def _read(path: Path) -> Ledger:
    try:
        stored = json.loads(path.read_bytes())
        if stored["sha256"] == _checksum(stored["ledger"]):
            return _parse_ledger(stored["ledger"])
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise _unusable(path, "is unreadable") from error
    raise _unusable(path, "has been changed")


def _unusable(path: Path | None, problem: str) -> CheckpointError:
    return CheckpointError(
        f"The privacy ledger {path} {problem}, so the spent budget is unknown. Restore the newest "
        "copy, or treat the budget as spent."
    )
