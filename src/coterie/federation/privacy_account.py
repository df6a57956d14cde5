"""A guest's total privacy loss over all runs on the same data.

An owner controls keys and names, and therefore which run folder a guest uses. The account is a file
in the user's configuration folder that holds a copy of each run folder's ledger. Labels say which
data a ledger concerns, and two ledgers that share a label concern the same data. Run folders store
their labels too, so they can restore the account of a container whose home is temporary.
"""

from __future__ import annotations

import hashlib
import json
import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path

from pydantic import TypeAdapter

from coterie.config.fields import CallableRef
from coterie.config.guest_data import GuestDataFile
from coterie.config.yaml_io import read_mapping
from coterie.errors import CheckpointError, JobError
from coterie.machine.files.file_locks import lock
from coterie.machine.host.identity import config_folder
from coterie.sync.privacy.accountant import Budget, Releases
from coterie.sync.privacy.ledger import (
    LEDGER,
    LEDGER_FILE,
    BudgetSpent,
    Ledger,
    LedgerFile,
    read_checked,
    write_checked,
)

LABELS_FILE = f"labels.{LEDGER_FILE}"
# The label and budget ID of a ledger without a file of labels. So that a lost file refunds nothing,
# such a ledger counts for all data that is used beside it.
UNKNOWN = ""


@dataclass
class _Entry:
    """A run folder's ledger, with the data and the runs for which it counts."""

    ledger: Ledger
    labels: set[str] = field(default_factory=set)
    budget_ids: set[str] = field(default_factory=set)
    id: str = field(default_factory=lambda: secrets.token_hex(8))
    folder: str = ""


_ENTRY = TypeAdapter(_Entry)
_ENTRIES = TypeAdapter(dict[str, _Entry])


class PrivacyAccount:
    """Adds up the ledgers of one dataset, and keeps their total within a limit."""

    def __init__(self, labels: set[str], limit: Budget) -> None:
        self.limit = limit
        self._labels = {*labels}
        self._entries: dict[str, _Entry] = {}

    @classmethod
    def of(
        cls, file: GuestDataFile, default_limit: Budget, with_test: bool = False
    ) -> PrivacyAccount:
        """Return the account of a guest's training data, and of its test data if it is scored."""
        labels = data_labels(file.source(file.train), file.root)
        if with_test and file.test:
            labels |= data_labels(file.source(file.test), file.root)
        if file.dataset:
            labels.add(f"dataset {file.dataset}")
        limit = Budget(file.max_epsilon, file.delta) if file.max_epsilon else default_limit
        return cls(labels, limit)

    @property
    def entries(self) -> list[_Entry]:
        """The ledgers that concern this data."""
        return [entry for entry in self._entries.values() if entry.labels & self._labels]

    @property
    def epsilon(self) -> float:
        """The ε of all runs together, at the limit's δ."""
        return _total(self.entries, self.limit).epsilon

    @property
    def run_epsilon(self) -> float:
        """The ε of the attached run, under all the keys that it has had."""
        return self._run_total().epsilon

    def describe(self) -> str:
        """Return what the attached run and all runs have spent."""
        return (
            f"epsilon {self.run_epsilon:.3g} spent in this run, and {self.epsilon:.3g} of "
            f"{self.limit.epsilon:g} in all runs on your data"
        )

    def load(self, runs: Path) -> None:
        """Read the account and the ledgers in `runs`, without changing either."""
        with self._locked():
            for folder, entry in _entries_in(runs):
                self._merge(entry, folder)

    def attach(self, file: LedgerFile, folder: Path, budget_id: str, guest: str = "") -> None:
        """Count the ledgers in and next to a run folder, and every later charge to `file`."""
        self._budget_id = budget_id
        if budget_id != UNKNOWN and guest:
            self._labels.add(f"guest {guest} in {budget_id}")
        with self._locked() as path:
            own = _entry_in(folder, file.ledger)
            own.labels |= self._labels
            own.budget_ids.add(budget_id)
            found = dict(_entries_in(folder.parent, guest))
            for each, entry in {**found, folder: own}.items():
                if entry is own or not (each / LABELS_FILE).exists():
                    write_checked(each / LABELS_FILE, _ENTRY, entry)
                self._merge(entry, each)
            for entry in self.entries:  # Data that was edited may be moved next.
                entry.labels |= self._labels
            write_checked(path, _ENTRIES, self._entries)
        self._own = own
        file.before_charge = self._charge

    def _charge(self, releases: Releases) -> None:
        with self._locked() as path:
            if (entry := self._entries.get(self._own.id)) is None:
                raise CheckpointError(
                    f"The privacy account {path} was deleted or replaced during the run. Restore "
                    "it, and join again."
                )
            if not self._run_total().plus(releases).is_within_budget:
                raise BudgetSpent("This run has spent its privacy budget.")
            if not _total(self.entries, self.limit).plus(releases).is_within_budget:
                raise BudgetSpent(
                    "Another round would take the total of all runs on your data above epsilon "
                    f"{self.limit.epsilon:g}. To allow that, set a higher `max_epsilon` in your "
                    "data file."
                )
            entry.ledger = entry.ledger.plus(releases)
            write_checked(path, _ENTRIES, self._entries)

    def _run_total(self) -> Ledger:
        entries = [entry for entry in self.entries if self._budget_id in entry.budget_ids]
        return _total(entries, self._own.ledger.budget)

    def _merge(self, found: _Entry, folder: Path) -> None:
        entry = self._entries.setdefault(found.id, found)
        entry.ledger = entry.ledger.covering(found.ledger)
        entry.budget_ids |= found.budget_ids
        entry.labels |= found.labels
        if UNKNOWN in entry.labels:
            entry.labels |= self._labels
        entry.folder = str(folder.resolve())

    @contextmanager
    def _locked(self) -> Iterator[Path]:
        """Lock and read the account, which other runs may have changed, and yield its path."""
        try:
            path = config_folder() / LEDGER_FILE
            path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
            lock_file = path.with_suffix(".lock").open("ab")
        except (OSError, RuntimeError) as error:  # RuntimeError means that the user has no home.
            raise CheckpointError(
                f"Cannot open the privacy account: {error}. Set XDG_CONFIG_HOME to a writable "
                "folder that you keep."
            ) from None
        with lock_file:
            lock(lock_file.fileno(), waits=True)
            self._entries = read_checked(path, _ENTRIES) if path.exists() else {}
            yield path


def data_labels(source: Path | CallableRef, root: str) -> set[str]:
    """Label files by path and by content, and a function by its name, arguments and folder.

    The samples cannot serve as a label, because they depend on the owner's columns and transform.
    """
    if isinstance(source, CallableRef):
        call = json.dumps([str(Path(root).resolve()), source.call, source.kwargs], sort_keys=True)
        # The arguments may include a password.
        return {f"function {hashlib.sha256(call.encode()).hexdigest()}"}
    digests = []
    try:
        for path in filter(Path.is_file, [source, *source.rglob("*")]):
            with path.open("rb") as file:
                digests.append(hashlib.file_digest(file, "sha256").digest())
    except OSError as error:
        raise JobError(f"Cannot read your data: {error}. Check its permissions.") from None
    labels = {f"path {source.resolve()}"}
    if digests:
        labels.add(f"content {hashlib.sha256(b''.join(sorted(digests))).hexdigest()}")
    return labels


def _total(entries: list[_Entry], budget: Budget) -> Ledger:
    return Ledger(budget).plus(*(each for entry in entries for each in entry.ledger.entries))


def _entry_in(folder: Path, ledger: Ledger | None = None) -> _Entry:
    ledger = ledger or read_checked(folder / LEDGER_FILE, LEDGER)
    if not (folder / LABELS_FILE).exists():
        return _Entry(ledger, {UNKNOWN}, {UNKNOWN}) if ledger.entries else _Entry(ledger)
    return replace(read_checked(folder / LABELS_FILE, _ENTRY), ledger=ledger)


def _entries_in(runs: Path, guest: str = "") -> Iterator[tuple[Path, _Entry]]:
    """Yield the record-level ledgers in `runs`, except fellow guests' ledgers of unknown data."""
    # Folders are called JOB-GUEST-KEY, so a fellow guest has the same key under another name.
    names = {p.parent: p.parent.name.rpartition("-") for p in sorted(runs.glob(f"*/{LEDGER_FILE}"))}
    own = {folder: key for folder, (start, _, key) in names.items() if start.endswith(f"-{guest}")}
    for folder, (_, _, key) in names.items():
        job = read_mapping(path, "job") if (path := folder / "job.yaml").exists() else {}
        if (folder / LABELS_FILE).exists() or (job.get("privacy") or {}).get("unit") == "record":
            entry = _entry_in(folder)
            if UNKNOWN not in entry.labels or folder in own or key not in own.values():
                yield folder, entry
