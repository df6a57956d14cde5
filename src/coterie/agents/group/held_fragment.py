"""One fragment of the global parameters, on a server that merges them.

Legend: F the parameters of the fragment.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from statistics import fmean
from typing import Any, NamedTuple

from torch import Tensor

from coterie.sync.merge import partial_step
from coterie.sync.strategy import Strategy
from coterie.types import Layout, Message, StepContext

NUM_KEPT_VERDICTS = 4  # of each member; all members hold them, should the server die


class Offer(NamedTuple):
    """A member's copy of a fragment, from which a new server can continue."""

    params_F: Tensor
    version: int  # the merges in it
    verdicts: dict[str, list[tuple[int, bool]]]  # by member: a push's round, and whether it counts

    @classmethod
    def read(cls, fields: Mapping[str, Any]) -> Offer:
        """The offer in a packet."""
        verdicts = {
            name: [(int(n), bool(is_counted)) for n, is_counted in each]
            for name, each in fields["verdicts"].items()
            if each
        }
        return cls(fields["vector"], int(fields["version"]), verdicts)


class HeldFragment:
    """Its parameters, the pushes that are in them, and what each member has of it."""

    def __init__(self, strategy: Strategy, layout: Layout, offer: Offer) -> None:
        self.params_F, self.verdicts = offer.params_F, offer.verdicts
        self.version = max(0, offer.version)
        self._strategy = strategy
        self._outer = strategy.pieces[strategy.post_exchange_index :]
        self._memory = tuple(transform.init(layout, self.params_F) for transform in self._outer)
        self._weights: dict[str, float] = {}  # of each member's last update
        self._member_copies: dict[str, tuple[int, Tensor]] = {}  # by the number of an answer
        self._num_answers = 0

    def merge(self, updates: Sequence[Message], members: Collection[str]) -> None:
        """Take the part of an outer step that these updates have of all members' samples."""
        weights = [update.weight for update in updates]
        self._weights |= {update.member: update.weight for update in updates}
        absent = set(members) - {update.member for update in updates}
        absent_weight = sum(self._weights.get(name, fmean(weights)) for name in sorted(absent))
        share = sum(weights) / (sum(weights) + absent_weight)
        mean_F = self._strategy.exchange.meet(updates)[0]
        step_F, self._memory = partial_step(self._outer, mean_F, self._memory, share)
        self.params_F = self.params_F - step_F
        self.version += 1

    def note_verdict(self, name: str, round_number: int, is_counted: bool) -> None:
        """Remember whether a push counts."""
        self.verdicts.setdefault(name, []).append((round_number, is_counted))
        del self.verdicts[name][:-NUM_KEPT_VERDICTS]

    def keep_only(self, members: Collection[str]) -> None:
        """Forget the copies of those who have left."""
        self._member_copies = {k: v for k, v in self._member_copies.items() if k in members}

    def answer(self, name: str, last_answer: int = 0) -> dict[str, Any]:
        """The compressed change since the answer that a member holds; else all values."""
        self._num_answers += 1
        payload, codec = self.params_F, self._strategy.downlink_codec
        if codec is not None:
            number, copy_F = self._member_copies.get(name, (0, None))
            if copy_F is not None and number == last_answer:
                ctx = StepContext(round=self._num_answers)
                payload = codec.encode(self.params_F - copy_F, ctx)
                copy_F = copy_F + codec.decode(payload, copy_F, ctx)
            else:
                copy_F = self.params_F
            self._member_copies[name] = (self._num_answers, copy_F)
        verdicts = {member: list(map(list, each)) for member, each in self.verdicts.items()}
        fields = {"version": self.version, "answer": self._num_answers, "verdicts": verdicts}
        return {**fields, "payload": payload}
