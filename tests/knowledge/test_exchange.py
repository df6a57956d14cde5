"""Which updates a student accepts or rejects; training always continues."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor

from coterie.errors import CoterieError, KnowledgeUpdateError
from coterie.knowledge import (
    AcceptAll,
    AcceptanceTest,
    Evidence,
    ExchangeSettings,
    KnowledgeEvent,
    KnowledgeExchange,
    KnowledgeUpdate,
    MemoryUpdateStore,
    Packing,
    ParameterFusion,
    Student,
    TeacherTrust,
    UpdateAccepted,
    UpdateRejected,
    UpdateStoreFailed,
)
from coterie.knowledge.acceptance import AcceptanceResult
from coterie.knowledge.distillation import LabelDistillation, SharedInputs
from coterie.knowledge.exchange import (
    TeacherRecord,
)
from coterie.knowledge.prototype_sharing import PrototypeSharing
from coterie.knowledge.transfer_method import Change, LossChange
from coterie.knowledge.update_store import ReceivedUpdates
from coterie.runs.log.event_log import EventLog
from coterie.sync.codecs import Int8
from tests.knowledge.conftest import Make, samples


def exchange_of(student: Student, **changes: Any) -> KnowledgeExchange:
    return KnowledgeExchange(student, [ParameterFusion(part="*")], **changes)


def update_from(student: Student) -> bytes:
    return ParameterFusion(part="*").teach(student).to_bytes()


def astray(student: Student) -> Tensor:
    """Far from anything learned; a mere change of sign would cancel out over two layers."""
    return 30 * torch.randn(student.layout.size, generator=torch.Generator().manual_seed(1))


def rejections(events: list[KnowledgeEvent]) -> dict[str, str]:
    return {e.teacher: e.reason for e in events if isinstance(e, UpdateRejected)}


def accepted(events: list[KnowledgeEvent]) -> list[str]:
    return [e.teacher for e in events if isinstance(e, UpdateAccepted)]


def test_students_that_accept_all_updates_reach_the_mean(make: Make) -> None:
    everyone = [
        exchange_of(make(name, 5), rules=ExchangeSettings(AcceptAll()))
        for name in ("ann", "bob", "cid")
    ]
    mean = torch.stack([exchange.student.vector() for exchange in everyone]).mean(0)
    updates = [data for exchange in everyone for data in exchange.teach()[0]]
    for exchange in everyone:
        events = exchange.learn(reversed(updates))
        assert torch.allclose(exchange.student.vector(), mean, atol=1e-6)
        assert len(accepted(events)) == 2
        assert sum(e.weight for e in events if isinstance(e, UpdateAccepted)) == pytest.approx(1)
        assert exchange.received_bytes == sum(map(len, updates))


def test_a_good_update_is_accepted_beside_a_harmful_one(make: Make) -> None:
    ann = make("ann", 2)
    bob, eve = make("bob", 60), make("eve", 10)
    eve.place(astray(eve))
    before = float(ann.held_out().mean())
    exchange = exchange_of(ann, rules=ExchangeSettings(AcceptanceTest(tolerance=0.0)))
    events = exchange.learn([update_from(eve), update_from(bob)])
    assert accepted(events) == ["bob"]
    assert "held-out utility would change" in rejections(events)["eve"]
    assert float(ann.held_out().mean()) > before
    assert exchange.trust.of("eve") < exchange.trust.of("bob") == 1.0


def test_updates_that_help_together_are_accepted_beside_a_harmful_one(make: Make) -> None:
    """Each alone does harm, but their mean does not."""
    ann, there = make("ann", 2), make("ann", 80)
    bob, cid, eve = make("bob", 10), make("cid", 10), make("eve", 10)
    aside = 1.0 * torch.randn(ann.layout.size, generator=torch.Generator().manual_seed(0))
    bob.place(there.vector() + aside)
    cid.place(there.vector() - aside)
    eve.place(astray(eve))
    exchange = exchange_of(ann, rules=ExchangeSettings(AcceptanceTest(tolerance=0.0)))
    for alone in (bob, cid):
        assert (
            accepted(exchange_of(make("ann", 2), rules=exchange.rules).learn([update_from(alone)]))
            == []
        )
    before = float(ann.held_out().mean())
    events = exchange.learn([update_from(eve), update_from(cid), update_from(bob)])
    assert sorted(accepted(events)) == ["bob", "cid"]
    assert list(rejections(events)) == ["eve"]
    assert float(ann.held_out().mean()) > before
    assert exchange.trust.of("eve") < exchange.trust.of("bob") == exchange.trust.of("cid") == 1.0


def test_a_harmful_teacher_changes_nothing_and_is_ignored_in_the_end(make: Make) -> None:
    ann, eve = make("ann", 20), make("eve")
    exchange, reasons = exchange_of(ann), []
    for step in range(12):
        eve.place(-10 * ann.vector() + step)
        here = ann.vector()
        eve.num_steps = step
        reasons.append(rejections(exchange.learn([update_from(eve)]))["eve"])
        assert torch.equal(ann.vector(), here)
    assert any("is trusted 0." in reason for reason in reasons)
    assert "held-out utility would change" in reasons[0]


def test_exaggerated_evidence_is_capped(make: Make) -> None:
    ann, bob = make("ann", 5), make("bob", 5)
    update = ParameterFusion(part="*").teach(bob)
    boast = KnowledgeUpdate("bob", "colours", "parameters", 5, update.arrays, Evidence(1e15))
    exchange = exchange_of(ann, rules=ExchangeSettings(AcceptAll(), max_evidence=1.0))
    middle = (ann.vector() + bob.vector()) / 2
    exchange.learn([boast.to_bytes()])
    assert torch.allclose(ann.vector(), middle, atol=1e-6)


def test_invalid_updates_become_events_and_training_continues(make: Make) -> None:
    ann, bob = make("ann", 5), make("bob", 60)
    shape = KnowledgeUpdate("cid", "t", "parameters", 1, {"w": torch.ones(3)}, Evidence(1))
    other = KnowledgeUpdate("dan", "t", "gossip", 1, {"w": torch.ones(3)}, Evidence(1))
    nan = bytearray(update_from(make("eve")))
    nan[-4:] = torch.tensor(math.nan).numpy().tobytes()
    data = [b"noise", bytes(nan), shape.to_bytes(), other.to_bytes(), update_from(bob)]
    events = exchange_of(ann).learn(data)
    assert accepted(events) == ["bob"]
    found = [e.reason for e in events if isinstance(e, UpdateRejected)]
    words = [
        "not a knowledge update",
        "contains NaN",
        "elsewhere missing",
        "none of this student's transfer methods",
    ]
    assert len(found) == 4
    for word, reason in zip(words, found, strict=True):
        assert word in reason
        assert "\n" not in reason
    assert math.isfinite(ann.step())


def test_a_student_ignores_its_own_updates_and_those_of_unrelated_teachers(make: Make) -> None:
    ann = make("ann", 5)
    here = ann.vector()
    exchange = exchange_of(ann, kin=frozenset({"bob"}))
    assert exchange.learn([update_from(ann), update_from(make("cid", 5))]) == []
    assert torch.equal(ann.vector(), here)
    assert accepted(
        exchange_of(ann, rules=ExchangeSettings(AcceptAll())).learn([update_from(make("cid", 5))])
    ) == ["cid"]


def test_updates_older_than_the_newest_are_rejected(make: Make) -> None:
    ann, bob = make("ann", 5), make("bob", 3)
    old = update_from(bob)
    for _ in range(4):
        bob.step()
    new = update_from(bob)
    exchange = exchange_of(ann, rules=ExchangeSettings(AcceptAll()))
    events = exchange.learn([old, new])
    assert accepted(events) == ["bob"]
    assert rejections(events) == {"bob": "its teacher sent a newer one"}
    assert rejections(exchange.learn([old])) == {
        "bob": "it is from step 3, but one from step 7 has already arrived"
    }
    late = exchange_of(ann, rules=ExchangeSettings(AcceptAll(), max_lag_steps=10))
    late.learn([new])
    assert accepted(late.learn([old])) == ["bob"]


def test_without_held_out_samples_updates_are_rejected_and_trust_is_kept(make: Make) -> None:
    ann = make("ann", 5)
    blind = make("blind", held_out=(ann.course.train[0][:0], ann.course.train[1][:0]))
    exchange = exchange_of(blind)
    reasons = rejections(exchange.learn([update_from(ann), update_from(make("bob", 5))]))
    assert set(reasons.values()) == {"there are no held-out samples to test it on"}
    assert exchange.trust.of("ann") == 1.0


def test_the_limit_counts_teachers_not_transfer_methods(make: Make) -> None:
    methods = [ParameterFusion(part="*"), PrototypeSharing()]
    rules = ExchangeSettings(AcceptAll(), max_teachers=2)
    student = KnowledgeExchange(make("ann", 5), methods, rules)
    data = [
        method.teach(make(name, 5)).to_bytes()
        for name in ("bob", "cid", "dan")
        for method in methods
    ]
    events = student.learn(data)
    assert sorted(accepted(events)) == ["bob", "bob", "cid", "cid"]
    assert rejections(events) == {"dan": "the limit of 2 teachers is reached"}


def test_a_student_without_samples_reports_it_and_still_learns(make: Make) -> None:
    ann = make("ann", 60)
    empty = tuple(part[:0] for part in ann.course.train)
    new = KnowledgeExchange(
        make("new", train=empty), [ParameterFusion(part="*"), PrototypeSharing()]
    )
    updates, events = new.teach()
    assert len(updates) == 1
    assert "has no samples to share" in rejections(events)["new"]
    assert accepted(new.learn([update_from(ann)])) == ["ann"]
    assert torch.allclose(new.student.vector(), ann.vector())


def test_a_student_without_samples_learns_from_labels(make: Make) -> None:
    ann = make("ann", 80, each=20)
    empty = tuple(part[:0] for part in ann.course.train)
    new = make("new", train=empty)
    labels = LabelDistillation(SharedInputs(samples(9, 10)[0]))
    exchange, before = KnowledgeExchange(new, [labels]), new.held_out().mean()
    assert accepted(exchange.learn([labels.teach(ann).to_bytes()])) == ["ann"]
    for _ in range(40):
        new.step()
    assert new.held_out().mean() > before + 0.2


def test_a_codec_shrinks_updates(make: Make) -> None:
    packing = Packing.of(Int8())
    plain, packed = exchange_of(make("ann", 5, width=64)), exchange_of(make("ann", 5, width=64))
    packed.rules = ExchangeSettings(AcceptAll(), packing=packing, packings=(packing,))
    (data,), _ = packed.teach()
    assert len(data) < 0.6 * len(plain.teach()[0][0])
    bob = exchange_of(make("bob", 5, width=64), rules=packed.rules)
    middle = (bob.student.vector() + packed.student.vector()) / 2
    assert accepted(bob.learn([data])) == ["ann"]
    assert (bob.student.vector() - middle).abs().max() < 0.02


def test_a_teacher_of_another_shape_keeps_its_trust(make: Make) -> None:
    ann, bob = make("ann", 5), make("bob", 40, width=12)
    exchange = KnowledgeExchange(
        ann, [ParameterFusion(), PrototypeSharing()], ExchangeSettings(AcceptAll())
    )
    for _ in range(5):
        updates = [method.teach(bob) for method in exchange.currencies.values()]
        events = exchange.learn([update.to_bytes() for update in updates])
        assert accepted(events) == ["bob"]
        assert "The parameters of ann differ from those of" in rejections(events)["bob"]
    assert exchange.trust.of("bob") == 1.0


def test_shared_inputs_that_do_not_fit_the_model_are_reported(make: Make) -> None:
    narrow = LabelDistillation(
        SharedInputs(torch.zeros(3, 2))
    )  # of two inputs, where pupils take six
    exchange = KnowledgeExchange(make("ann", 5), [narrow])
    updates, [event] = exchange.teach()
    assert not updates
    assert "no update could be created: RuntimeError: mat1 and mat2 shapes" in event.reason
    arrays, classes = {"logits": torch.zeros(3, 3)}, exchange.student.classes
    about = {"basis": narrow.pool.digest, "classes": classes}
    update = KnowledgeUpdate("bob", "colours", "labels", 5, arrays, Evidence(5), **about)
    assert "RuntimeError" in rejections(exchange.learn([update.to_bytes()]))["bob"]
    assert exchange.trust.of("bob") == 1.0


class TestUpdateStores:
    def test_students_learn_from_each_other(self, make: Make) -> None:
        store = MemoryUpdateStore()
        exchanges = [
            exchange_of(make(name, 5), rules=ExchangeSettings(AcceptAll()))
            for name in ("ann", "bob")
        ]
        assert exchanges[0].meet(store) == []
        assert accepted(exchanges[1].meet(store)) == ["ann"]
        assert accepted(exchanges[0].meet(store)) == ["bob"]
        assert store.written_bytes == sum(exchange.taught_bytes for exchange in exchanges)

    def test_active_updates_expire_while_the_store_is_away(self, make: Make) -> None:
        class Away(MemoryUpdateStore):
            def publish(self, data: bytes) -> None:
                raise OSError("down")

        ann, old = make("ann", 5), PrototypeSharing(lasts_steps=3)
        exchange = KnowledgeExchange(ann, [old], ExchangeSettings(AcceptAll()))
        assert accepted(exchange.learn([old.teach(make("bob", 5)).to_bytes()])) == ["bob"]
        assert ann._auxiliary_losses
        for _ in range(3):
            ann.step()
        assert [event.kind for event in exchange.meet(Away())] == ["board_failed"]
        assert not ann._auxiliary_losses

    @pytest.mark.parametrize("error", [OSError("down"), CoterieError("full"), TimeoutError("late")])
    def test_a_failing_store_does_not_disturb_training(self, make: Make, error: Exception) -> None:
        class Broken:
            def publish(self, data: bytes) -> None:
                raise error

            def since(self, cursor: int) -> ReceivedUpdates:
                raise error

        ann, alone = make("ann"), make("ann")
        exchange = exchange_of(ann)
        for _ in range(3):
            ann.step()
            alone.step()
            events = exchange.meet(Broken())
            assert events == [UpdateStoreFailed("ann", ann.num_steps, str(error))]
        assert torch.equal(ann.vector(), alone.vector())

    def test_updates_of_a_teacher_that_left_expire(self, make: Make) -> None:
        store = MemoryUpdateStore()
        ann, bob = make("ann", 10), make("bob", 40)
        exchange = KnowledgeExchange(
            ann, [PrototypeSharing(lasts_steps=15)], ExchangeSettings(AcceptAll())
        )
        store.publish(PrototypeSharing().teach(bob).to_bytes())
        assert accepted(exchange.meet(store)) == ["bob"]
        twin = make("ann", 10)
        for each in (ann, twin):
            each.step()
        assert not torch.equal(ann.vector(), twin.vector())  # it attends to the lesson
        for _ in range(20):
            ann.step()
        exchange.meet(store)
        twin.restore(ann.snapshot())
        twin.attend("prototypes", None)
        for each in (ann, twin):
            each.step()
        assert torch.equal(ann.vector(), twin.vector())  # and no longer


def test_initial_trust_can_be_given(make: Make) -> None:
    exchange = exchange_of(make("ann"), trust=TeacherTrust({"bob": TeacherRecord(rejected=9.0)}))
    assert "trusted" in rejections(exchange.learn([update_from(make("bob"))]))["bob"]


class Scripted:
    """An acceptance policy with given results, one for each change."""

    def __init__(self, *keeps: bool) -> None:
        self.keeps = list(keeps)

    def keep(self, student: Student, change: Change) -> AcceptanceResult:
        if not self.keeps.pop(0):
            return AcceptanceResult(-1.0, 0.0, "it would do harm")
        change.apply(student)
        return AcceptanceResult(1.0, 0.0, "")


def test_an_update_ends_when_a_newer_one_of_its_teacher_is_rejected(make: Make) -> None:
    """It may have been accepted by chance, and would stay while newer ones are rejected."""
    ann, twin, bob = make("ann", 5), make("ann", 5), make("bob", 5)
    exchange = KnowledgeExchange(ann, [PrototypeSharing()], ExchangeSettings(Scripted(True, False)))
    assert accepted(exchange.learn(KnowledgeExchange(bob, [PrototypeSharing()]).teach()[0])) == [
        "bob"
    ]
    bob.step()
    assert accepted(exchange.learn(KnowledgeExchange(bob, [PrototypeSharing()]).teach()[0])) == []
    for _ in range(5):
        ann.step(), twin.step()
    assert torch.equal(ann.vector(), twin.vector())


def test_the_best_of_several_tries_must_gain_more_than_its_error(make: Make) -> None:
    """All together do harm; one seems to help, but by less than its standard error."""

    class Doubtful(Scripted):
        def keep(self, student: Student, change: Change) -> AcceptanceResult:
            kept = super().keep(student, change)
            return kept if kept.refusal else AcceptanceResult(0.1, 0.2, "")

    ann, bob, eve = make("ann", 5), make("bob", 5), make("eve", 5)
    here = ann.vector()
    exchange = exchange_of(ann, rules=ExchangeSettings(Doubtful(False, True, True, True, True)))
    assert accepted(exchange.learn([update_from(bob), update_from(eve)])) == []
    assert torch.equal(ann.vector(), here)


def test_without_tests_of_single_updates_harmful_ones_are_all_rejected(make: Make) -> None:
    rules = ExchangeSettings(Scripted(False), sifts=0)
    events = exchange_of(make("ann", 5), rules=rules).learn(
        [update_from(make("bob")), update_from(make("eve"))]
    )
    assert rejections(events) == dict.fromkeys(["bob", "eve"], "it would do harm")


def test_active_updates_that_no_longer_fit_do_not_block_new_ones(make: Make) -> None:
    class Choosy(PrototypeSharing):
        def integrate(self, updates: Any, weights: Any, student: Student) -> LossChange:
            if student.num_steps > 5 and "cid" in {update.teacher for update in updates}:
                raise KnowledgeUpdateError("expected another one")
            return super().integrate(updates, weights, student)

    ann, bob, cid = make("ann", 5), make("bob", 5), make("cid", 5)
    exchange = KnowledgeExchange(ann, [Choosy()], ExchangeSettings(AcceptAll()))
    updates = [PrototypeSharing().teach(each).to_bytes() for each in (bob, cid)]
    assert sorted(accepted(exchange.learn(updates))) == ["bob", "cid"]
    ann.step(), bob.step()
    assert accepted(exchange.learn([PrototypeSharing().teach(bob).to_bytes()])) == ["bob"]


def test_outcomes_can_be_logged(tmp_path: Path) -> None:
    events = [
        UpdateAccepted("bob", 3, "ann", "labels", 10, 0.5, 0.1, 1.0),
        UpdateRejected("bob", 3, "eve", "labels", 10, "it is not finite"),
        UpdateStoreFailed("bob", 3, "connection refused"),
    ]
    with EventLog(tmp_path / "events.jsonl", clock=lambda: 0.0) as log:
        for event in events:
            written = log.write(event.kind, **event.fields())
            assert written["kind"] == event.kind
            assert written["pupil"] == "bob"
            assert "\n" not in event.line()
