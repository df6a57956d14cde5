"""The privacy ledger. A release is charged on disk first, so a crash can only over-count."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter

from coterie.errors import CheckpointError, CoterieError, JobError
from coterie.machine.files.atomic_file import atomic_write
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

    @property
    def is_within_budget(self) -> bool:
        """Whether the spent ε is at most the budget's."""
        return self.epsilon <= self.budget.epsilon

    def plus(self, *added: Releases) -> Ledger:
        """Return the ledger with these releases added."""
        counts = self._counts()
        for releases in added:
            counts[releases.noise, releases.rate] += releases.count
        return Ledger(self.budget, tuple(Releases(*kind, num) for kind, num in counts.items()))

    def covers(self, other: Ledger) -> bool:
        """Return whether this ledger contains all releases of another."""
        return other._counts() <= self._counts()

    def covering(self, copy: Ledger) -> Ledger:
        """Return the ledger with the releases added that only another copy of it contains."""
        missing = copy._counts() - self._counts()
        return self.plus(*(Releases(*kind, num) for kind, num in missing.items()))

    def as_json(self) -> dict[str, Any]:
        """Return the ledger as plain values, for a file or a checkpoint."""
        return {"budget": asdict(self.budget), "entries": [asdict(e) for e in self.entries]}

    def _counts(self) -> Counter[tuple[float, float]]:
        return Counter({(entry.noise, entry.rate): entry.count for entry in self.entries})


LEDGER = TypeAdapter(Ledger)


class LedgerFile:
    """A ledger on disk with a single writer. Without a path, it is kept in memory.

    `committed` is the copy in the checkpoint that a run resumes from. It cannot replace the file,
    because after damage that checkpoint may be older than the last published model.
    """

    def __init__(self, path: Path | None, budget: Budget, committed: Any = None) -> None:
        self._path = path
        self.ledger = read_checked(path, LEDGER) if path and path.exists() else Ledger(budget)
        self.before_charge: Callable[[Releases], None] = lambda _: None  # may raise BudgetSpent
        self._affordable = Ledger(budget)  # known to fit the budget, which saves accounting
        if (stored := self.ledger.budget) != budget:
            raise JobError(
                f"The guests agreed to epsilon {stored.epsilon:g} and delta {stored.delta:g} "
                f"({path}), but the job now has {budget.epsilon:g} and {budget.delta:g}. Keep the "
                "agreed budget, or start a new run."
            )
        self.check_covers(committed)

    def check_covers(self, committed: Any) -> None:
        """Raise CheckpointError if a checkpoint's copy has releases that this ledger lacks."""
        if committed is not None and not self.ledger.covers(LEDGER.validate_python(committed)):
            raise _unusable(self._path, "is missing or older than the checkpoint")

    def allows(self, releases: Releases) -> bool:
        """Return whether the budget has room for these releases."""
        after = self.ledger.plus(releases)
        if not self._affordable.covers(after) and after.is_within_budget:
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
        self.before_charge(releases)
        if self._path is not None:
            write_checked(self._path, LEDGER, after)
        self.ledger = after


def _checksum(values: object) -> str:
    return digest(json.dumps(values, sort_keys=True).encode())


def write_checked[T](path: Path, adapter: TypeAdapter[T], content: T) -> None:
    """Write a file durably and with a checksum, or raise CheckpointError."""
    values = adapter.dump_python(content, mode="json")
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


def read_checked[T](path: Path, adapter: TypeAdapter[T]) -> T:
    """Read a file that `write_checked` wrote, or raise CheckpointError."""
    try:
        stored = json.loads(path.read_bytes())
        if stored["sha256"] == _checksum(stored["ledger"]):
            return adapter.validate_python(stored["ledger"])
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise _unusable(path, "is unreadable") from error
    raise _unusable(path, "has been changed")


def _unusable(path: Path | None, problem: str) -> CheckpointError:
    return CheckpointError(
        f"The privacy ledger {path} {problem}, so the spent budget is unknown. Restore the newest "
        "copy, or treat the budget as spent."
    )
