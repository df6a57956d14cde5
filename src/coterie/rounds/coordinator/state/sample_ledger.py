"""Records which samples are leased, trained on or free, so that each is used once per epoch.

A committed round stays provisional until a later one is committed or a new group agrees on it,
because the only agent that has committed it may fail before the others do.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import islice
from typing import Any, NamedTuple

from coterie.leases import (
    MIN_MEMBER_SAMPLES,
    EpochPart,
    Lease,
    Span,
    count_positions,
    count_steps,
    cut_block,
    epoch_progress,
    have_distinct_owners,
    merge_spans,
    min_round_members,
    num_to_take,
    split_at_grid,
    split_spans,
    split_spans_evenly,
    subtract_spans,
)


@dataclass(frozen=True)
class LeasedBlock:
    """A block of consecutive rounds, and the positions of its samples."""

    first_round: int
    last_round: int
    data_epoch: int
    spans: tuple[Span, ...]
    parts: tuple[EpochPart, ...] = ()  # set if agents own different tasks
    grid: int = 0  # see `Lease`


class TimedRound(NamedTuple):
    """One epoch's part of a round that ends by the clock. It has leases once it is committed."""

    batch: int  # the samples that count as one step
    num_left: int = 0  # of the epoch, after the round


@dataclass(frozen=True)
class RoundLeases:
    """One round's leases, by agent."""

    data_epoch: int
    leases: Mapping[str, Lease]
    timed: TimedRound | None = None

    @property
    def num_samples(self) -> int:
        """The number of samples over all agents."""
        return sum(lease.num_samples for lease in self.leases.values())

    @cached_property
    def num_steps(self) -> int:
        """The largest number of optimizer steps that an agent takes.

        Timed rounds count global batches instead, rounded so that an epoch's total never changes.
        """
        if self.timed is not None:
            batch, num_left = self.timed
            return count_steps(self.num_samples + num_left, batch) - count_steps(num_left, batch)
        return max((lease.num_steps for lease in self.leases.values()), default=0)


_STORED_COUNTS = ("num_train", "committed", "next_round", "num_steps", "num_samples", "num_epochs")


def _round_to_entry(number: int, issued: RoundLeases) -> dict[str, Any]:
    leases = {
        m: {"spans": k.spans, "batch": k.batch, "laid": k.part_stops, "grid": k.grid}
        for m, k in issued.leases.items()
    }
    timed = {"timed": list(issued.timed)} if issued.timed else {}
    return {"round": number, "data_epoch": issued.data_epoch, "leases": leases, **timed}


def _entry_to_round(entry: Mapping[str, Any]) -> tuple[int, RoundLeases]:
    leases = {
        m: Lease(_to_spans(k["spans"]), k["batch"], tuple(k.get("laid", ())), k.get("grid", 0))
        for m, k in entry["leases"].items()
    }
    timed = TimedRound(*entry["timed"][-2:]) if "timed" in entry else None
    return entry["round"], RoundLeases(entry["data_epoch"], leases, timed)


def _to_spans(spans: Sequence[Sequence[int]]) -> tuple[Span, ...]:
    return tuple((start, stop) for start, stop in spans)


@dataclass
class SampleLedger:
    """Tracks every sample of a run from its lease until its round is final.

    >>> ledger = SampleLedger(num_train=10)
    >>> ledger.lease_rounds({"a": 3, "b": 1}, steps_per_sync=1, num_rounds=2).spans
    ((0, 8),)
    >>> ledger.commit(1, ("a",))  # without b, whose samples are free again
    >>> ledger.free[0]
    ((3, 4), (8, 10))
    """

    num_train: int
    committed: int = 0  # the newest committed round
    next_round: int = 1
    num_steps: int = 0  # in committed rounds
    num_samples: int = 0  # in committed rounds
    free: dict[int, tuple[Span, ...]] = field(default_factory=dict)  # by epoch in progress
    partitioned_epochs: set[int] = field(default_factory=set)  # those that are split among owners
    issued: dict[int, RoundLeases] = field(default_factory=dict)
    provisional: dict[int, RoundLeases] = field(default_factory=dict)
    unlogged_rounds: list[tuple[int, RoundLeases]] = field(default_factory=list)
    unlogged_epochs: list[int] = field(default_factory=list)
    num_epochs: int = 0  # complete
    has_unlogged_release: bool = field(default=False, compare=False)
    anchor_epoch: int | None = None  # see `epoch_order`; it never changes once it is set
    kept_chunks: Mapping[str, tuple[int, ...]] = field(default_factory=dict)  # by agent
    _free_counts: dict[int, tuple[tuple[Span, ...], int]] = field(
        default_factory=dict, compare=False, repr=False
    )

    def num_free(self, epoch: int) -> int:
        """Count an epoch's samples that no round has taken. This is cached for large groups."""
        counted = self._free_counts.get(epoch)
        if counted is None or counted[0] is not self.free[epoch]:
            self._free_counts = {e: (s, count_positions(s)) for e, s in self.free.items()}
        return self._free_counts[epoch][1]

    @property
    def is_idle(self) -> bool:
        """Whether every issued round is committed."""
        return not self.issued

    @property
    def num_issued_steps(self) -> int:
        """The optimizer steps of all issued rounds, committed or not."""
        return self.num_steps + sum(issued.num_steps for issued in self.issued.values())

    @property
    def num_epochs_issued(self) -> float:
        """The fractional number of epochs once all issued rounds are committed."""
        num_train = max(1, self.num_train)  # 0 until an agent has built the task
        begun = sum(1 - self.num_free(epoch) / num_train for epoch in self.free)
        return self.num_epochs + begun

    @property
    def num_epochs_learned(self) -> float:
        """The fractional number of epochs in committed rounds."""
        num_under_way = sum(r.num_samples for r in self.issued.values())
        return self.num_epochs_issued - num_under_way / max(1, self.num_train)

    @property
    def num_whole_epochs_learned(self) -> int:
        """The number of complete epochs in committed rounds, final or not."""
        return math.floor(self.num_epochs_learned + 1e-9)

    def lease_rounds(
        self,
        shares: Mapping[str, int],
        steps_per_sync: int,
        num_rounds: int,
        max_epochs: float = float("inf"),
        batch: int | None = None,
        parts: tuple[EpochPart, ...] = (),
        min_samples: int = MIN_MEMBER_SAMPLES,
    ) -> LeasedBlock | None:
        """Lease rounds of the earliest epoch with free samples, or return None if there is none.

        A block never spans two epochs, and its last round may be shorter. A new epoch is split
        into `parts` where these have different owners.
        """
        data_epoch = self.next_epoch
        if data_epoch not in self.free:
            if data_epoch >= max_epochs:
                return None
            self.free[data_epoch] = ((0, self.num_train),)
            if have_distinct_owners(parts):
                self.partitioned_epochs.add(data_epoch)
        parts = parts if data_epoch in self.partitioned_epochs else ()
        size = steps_per_sync * sum(shares.values())
        left = count_positions(self.free[data_epoch])
        num_counted = min_round_members(shares, min_samples)
        num = num_to_take(num_rounds * size, left, size, num_counted)
        spans, self.free[data_epoch] = split_spans_evenly(self.free[data_epoch], num, parts)
        rounds = cut_block(spans, shares, steps_per_sync, batch, parts, min_samples)
        return replace(self._issue(data_epoch, spans, rounds), parts=parts)

    def lease_batches(
        self, shares: Mapping[str, int], steps_per_sync: int, num_rounds: int, max_epochs: float
    ) -> LeasedBlock | None:
        """Lease rounds like `lease_rounds`, but never mix samples of two of a loader's batches."""
        data_epoch = self.next_epoch
        grid = sum(shares.values())
        if data_epoch not in self.free and data_epoch >= max_epochs:
            return None
        free = self.next_free
        batches = islice(split_at_grid(free, grid), num_rounds * steps_per_sync)
        spans, self.free[data_epoch] = split_spans(free, sum(map(count_positions, batches)))
        rounds = cut_block(spans, shares, steps_per_sync, grid=grid)
        return replace(self._issue(data_epoch, spans, rounds), grid=grid)

    def issue_timed(self, data_epoch: int, batch: int) -> None:
        """Reserve the next round's number for whatever the agents have trained of an epoch."""
        self.issued[self.next_round] = RoundLeases(data_epoch, {}, TimedRound(batch))
        self.next_round += 1

    def _issue(
        self, data_epoch: int, spans: tuple[Span, ...], rounds: Sequence[Mapping[str, Lease]]
    ) -> LeasedBlock:
        first = self.next_round
        for offset, leases in enumerate(rounds):
            self.issued[first + offset] = RoundLeases(data_epoch, leases)
        self.next_round = first + len(rounds)
        return LeasedBlock(first, self.next_round - 1, data_epoch, spans)

    def reassign(self, block: LeasedBlock, rounds: Sequence[Mapping[str, Lease]]) -> LeasedBlock:
        """Replace the leases of an unsent block by ones of the same sizes.

        They may exchange samples for free ones. The returned block lists its positions in the order
        from which `cut_block` gives these leases.
        """
        for number, leases in enumerate(rounds, start=block.first_round):
            self.issued[number] = replace(self.issued[number], leases=leases)
        spans = [span for leases in rounds for lease in leases.values() for span in lease.spans]
        available = merge_spans([*self.free[block.data_epoch], *block.spans])
        self.free[block.data_epoch] = subtract_spans(available, spans)
        return replace(block, spans=tuple(spans))

    def keep_chunks(self, kept_chunks: Mapping[str, tuple[int, ...]]) -> None:
        """Record which chunks agents keep. The first call makes the newest epoch the anchor.

        An anchor epoch has the usual order, so no position that was leased changes its meaning.
        """
        self.kept_chunks = kept_chunks
        if self.anchor_epoch is None:
            self.anchor_epoch = max([self.next_epoch, *self.free])

    @property
    def next_free(self) -> tuple[Span, ...]:
        """The free positions of the next epoch."""
        return self.free.get(self.next_epoch, ((0, self.num_train),))

    @property
    def next_epoch(self) -> int:
        """The earliest epoch with free samples, or else the next one to start."""
        begun = next((e for e in sorted(self.free) if self.free[e]), None)
        return self.num_epochs + len(self.free) if begun is None else begun

    def has_leases(self, member: str) -> bool:
        """Return whether an agent has samples in an uncommitted round."""
        return any(member in issued.leases for issued in self.issued.values())

    def commit(self, number: int, cohort: Collection[str]) -> None:
        """Commit a round with the contributions of `cohort`. A repeated call does nothing."""
        if number not in self.issued:
            return
        self._finalize_before(before=number)
        issued = self.issued.pop(number)
        kept = self._release(issued, cohort)
        self.has_unlogged_release |= kept.num_samples < issued.num_samples
        self.provisional[number] = kept
        self.committed = max(self.committed, number)
        self.num_steps += kept.num_steps
        self.num_samples += kept.num_samples

    def commit_timed(
        self, first_round: int, trained: Sequence[Mapping[str, Sequence[Sequence[int]]]]
    ) -> None:
        """Mark the samples of a timed round as trained.

        `trained` has one entry for each epoch of the round, with each agent's sample positions.

        Raises ValueError, and changes nothing, if positions are repeated or are not free.

        >>> ledger = SampleLedger(num_train=8, free={0: ((0, 8),)})
        >>> ledger.issue_timed(0, batch=2)
        >>> ledger.commit_timed(1, [{"a": [(0, 3)], "b": [(4, 5)]}])
        >>> ledger.num_steps, ledger.free[0]
        (2, ((3, 4), (5, 8)))
        """
        free = dict(self.free)
        done = {}
        for number, by_agent in enumerate(trained, start=first_round):
            issued = self.issued[number]
            assert issued.timed is not None
            batch = issued.timed.batch
            leases = {name: Lease(_to_spans(spans), batch) for name, spans in by_agent.items()}
            used = [span for lease in leases.values() for span in lease.spans]
            before = free[issued.data_epoch]
            free[issued.data_epoch] = subtract_spans(before, used)
            num_left = count_positions(free[issued.data_epoch])
            is_conserved = count_positions(used) + num_left == count_positions(before)
            if not is_conserved or any(start >= stop for start, stop in used):
                raise ValueError(f"the samples of round {number} are repeated or were not leased")
            done[number] = RoundLeases(issued.data_epoch, leases, TimedRound(batch, num_left))
        self.free = free
        for number, each in done.items():
            del self.issued[number]
            self.provisional[number] = each
            self.committed = max(self.committed, number)
            self.num_steps += each.num_steps
            self.num_samples += each.num_samples
        self._finalize_before(before=first_round)

    def skip_member(self, number: int, member: str) -> None:
        """Free the samples of an agent that skips a round that is not final yet.

        >>> ledger = SampleLedger(num_train=8)
        >>> grant = ledger.lease_rounds({"a": 3, "b": 1}, 1, 1)
        >>> ledger.skip_member(1, "a")
        >>> ledger.issued[1].leases.keys(), ledger.free[0]
        (dict_keys(['b']), ((0, 3), (4, 8)))
        """
        for rounds in (self.issued, self.provisional):
            if (lease := rounds[number].leases.get(member) if number in rounds else None) is None:
                continue
            if rounds is self.provisional:
                self.num_samples -= lease.num_samples
                self.has_unlogged_release = True
            rounds[number] = self._release(rounds[number], rounds[number].leases.keys() - {member})

    def release_members(self, members: Collection[str]) -> None:
        """Free the samples of these agents in uncommitted rounds."""
        for number in sorted(self.issued):
            keep = self.issued[number].leases.keys() - set(members)
            self.issued[number] = self._release(self.issued[number], keep)
            if not keep:
                del self.issued[number]

    def roll_back(self, number: int, last_held: int, members: Collection[str]) -> None:
        """Return to round `number`, on which a new group has agreed.

        `members` keep their samples of the rounds up to `last_held`. Later rounds are cancelled,
        and a round that only lost agents had committed is open again.
        """
        for later in [n for n in self.provisional if n > number]:
            self.issued[later] = self.provisional.pop(later)
            self.num_steps -= self.issued[later].num_steps
            self.num_samples -= self.issued[later].num_samples
        self.committed = number
        self._finalize_before(before=number + 1)
        for later in sorted(self.issued):
            keep = members if later <= last_held else ()
            self.issued[later] = self._release(self.issued[later], keep)
            if not keep:
                del self.issued[later]
        self.next_round = max(self.issued, default=number) + 1

    def cancel_after(self, number: int) -> None:
        """Free the samples of the rounds after `number`, which no agent has begun."""
        for later in sorted(n for n in self.issued if n > number):
            self._release(self.issued.pop(later), keep=())
        self.next_round = number + 1

    def commit_up_to(self, number: int) -> None:
        """Commit and finalise all rounds up to `number`, whether reported or not."""
        for each in sorted(n for n in self.issued if n <= number):
            self.commit(each, self.issued[each].leases)
        self.finalize()

    def finalize(self, last_round: int | None = None) -> None:
        """Record that a failure can no longer undo the completed rounds, up to `last_round`."""
        self._finalize_before(before=self.next_round if last_round is None else last_round + 1)

    # -- events -----------------------------------------------------------------------------------

    def to_event(self) -> dict[str, Any]:
        """Return the whole ledger as the fields of an event.

        >>> ledger = SampleLedger(num_train=4, committed=2)
        >>> SampleLedger.from_event(ledger.to_event()) == ledger
        True
        """
        return {
            **{name: getattr(self, name) for name in _STORED_COUNTS},
            "free": {str(epoch): spans for epoch, spans in self.free.items()},
            "in_parts": sorted(self.partitioned_epochs),
            "issued": [_round_to_entry(n, r) for n, r in self.issued.items()],
            "provisional": [_round_to_entry(n, r) for n, r in self.provisional.items()],
            **self._anchor_field(),
            **({"kept_chunks": self.kept_chunks} if self.kept_chunks else {}),
        }

    def _anchor_field(self) -> dict[str, Any]:
        return {} if self.anchor_epoch is None else {"anchor_epoch": self.anchor_epoch}

    @classmethod
    def from_event(cls, event: Mapping[str, Any]) -> SampleLedger:
        """Rebuild a ledger from the result of `to_event`."""
        return cls(
            **{name: event[name] for name in _STORED_COUNTS},
            free={int(epoch): _to_spans(spans) for epoch, spans in event["free"].items()},
            partitioned_epochs=set(event["in_parts"]),
            issued=dict(map(_entry_to_round, event["issued"])),
            provisional=dict(map(_entry_to_round, event["provisional"])),
            anchor_epoch=event.get("anchor_epoch"),
            kept_chunks={name: tuple(own) for name, own in event.get("kept_chunks", {}).items()},
        )

    def copy(self) -> SampleLedger:
        """Return a copy that later changes to this ledger do not affect."""
        return SampleLedger(**{name: copy.copy(value) for name, value in vars(self).items()})

    def to_checkpoint(self) -> dict[str, Any]:
        """Return a checkpoint's step count, epoch count and remaining samples.

        Rounds that agents are still training count as complete.
        """
        free = self.free.items()
        return {
            "num_steps": self.num_issued_steps,
            # An epoch whose samples are all issued is complete by the time this state is reached.
            "num_epochs": self.num_epochs + sum(not spans for _, spans in free),
            "num_train": self.num_train,
            "free": {str(epoch): [list(span) for span in spans] for epoch, spans in free},
            "in_parts": sorted(self.partitioned_epochs),
            **self._anchor_field(),
        }

    @classmethod
    def from_checkpoint(cls, meta: Mapping[str, Any], num_train: int) -> SampleLedger:
        """Create the ledger of a run that resumes from a checkpoint.

        >>> meta = {"num_train": 9, "num_epochs": 2, "free": {"2": [[4, 9]]}}
        >>> ledger = SampleLedger.from_checkpoint({**meta, "round": 7, "num_steps": 7}, 9)
        >>> ledger.next_round, ledger.free
        (8, {2: ((4, 9),)})
        """
        num_epochs, free = epoch_progress(meta, num_train)
        return cls(
            num_train,
            committed=meta["round"],
            next_round=meta["round"] + 1,
            num_steps=meta["num_steps"],
            free=free,
            partitioned_epochs=set(meta.get("in_parts", ())) & free.keys(),
            num_epochs=num_epochs,
            anchor_epoch=meta.get("anchor_epoch"),
        )

    def replay(self, event: Mapping[str, Any]) -> None:
        """Apply a `block`, `committed` or `epoch` event that was logged after the ledger."""
        match event["kind"]:
            case "block":
                self._replay_block(event)
            case "committed":
                number = event["last_round"]
                if number in self.issued and self.issued[number].timed:
                    self.commit_timed(number, [event["leases"]])
                elif number in self.issued:
                    self.commit(number, event["leases"])
                self.provisional.pop(number, None)
            case "epoch":
                self.free.pop(event["data_epoch"], None)
                self.partitioned_epochs.discard(event["data_epoch"])
                self.num_epochs += 1

    def _replay_block(self, event: Mapping[str, Any]) -> None:
        epoch = event["data_epoch"]
        spans = _to_spans(event["spans"])
        free = self.free.get(epoch, ((0, self.num_train),))
        self.free[epoch] = subtract_spans(free, spans)
        if event.get("first_step") is not None:
            self.next_round = event["first_round"]
            self.issue_timed(epoch, event["batch"])
            return
        parts = [EpochPart(part["stop"], part["shares"]) for part in event.get("parts", ())]
        self.partitioned_epochs |= {epoch} if parts else set()
        min_samples = event.get("least", MIN_MEMBER_SAMPLES)
        grid = event.get("grid", 0)
        rounds = cut_block(
            spans, event["shares"], event["every"], event["batch"], parts, min_samples, grid
        )
        for number, leases in enumerate(rounds, start=event["first_round"]):
            self.issued[number] = RoundLeases(epoch, leases)
        self.next_round = event["first_round"] + len(rounds)

    def finish_learned_epochs(self) -> None:
        """Finish complete epochs whose events are missing because the log was cut short."""
        for data_epoch in sorted(self.free):
            self._finish_epoch(data_epoch)

    @property
    def last_logged_round(self) -> int:
        """The round up to which the log records all samples."""
        unlogged = [*self.issued, *self.provisional, *dict(self.unlogged_rounds)]
        return min(unlogged, default=self.next_round) - 1

    def take_unlogged(self) -> tuple[list[tuple[int, RoundLeases]], list[int]]:
        """Return the rounds and epochs that have become final since the last call."""
        final = self.unlogged_rounds
        finished = self.unlogged_epochs
        self.unlogged_rounds = []
        self.unlogged_epochs = []
        return final, finished

    def _release(self, issued: RoundLeases, keep: Collection[str]) -> RoundLeases:
        """Free the samples of a round, except those of the agents in `keep`."""
        freed = [s for m, lease in issued.leases.items() if m not in keep for s in lease.spans]
        if freed:  # without freed samples, the epoch may be complete and no longer in `free`
            self.free[issued.data_epoch] = merge_spans((*self.free[issued.data_epoch], *freed))
        return replace(issued, leases={m: k for m, k in issued.leases.items() if m in keep})

    def _finalize_before(self, before: int) -> None:
        for number in sorted(n for n in self.provisional if n < before):
            done = self.provisional.pop(number)
            self.unlogged_rounds.append((number, done))
            self._finish_epoch(done.data_epoch)

    def _finish_epoch(self, data_epoch: int) -> None:
        under_way = [*self.issued.values(), *self.provisional.values()]
        if not self.free.get(data_epoch, ((0, 1),)) and not any(
            r.data_epoch == data_epoch and r.num_samples for r in under_way
        ):
            del self.free[data_epoch]
            self.partitioned_epochs.discard(data_epoch)
            self.unlogged_epochs.append(data_epoch)
            self.num_epochs += 1
