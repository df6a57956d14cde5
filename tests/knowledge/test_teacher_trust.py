"""Trust in teachers falls with rejected updates and recovers."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from coterie.knowledge.exchange import TeacherRecord, TeacherTrust

TAKEN, REFUSED = TeacherRecord(accepted=1.0), TeacherRecord(rejected=1.0)


def after(trust: TeacherTrust, *records: TeacherRecord) -> TeacherTrust:
    for record in records:
        trust = trust.after("eve", record)
    return trust


def test_trust_is_a_value_and_separate_for_each_teacher() -> None:
    before = TeacherTrust()
    later = after(before, REFUSED)
    assert before.of("eve") == 1.0 > later.of("eve")
    assert later.of("ann") == 1.0


def test_a_teacher_rejected_repeatedly_is_ignored_for_a_while() -> None:
    shut = after(TeacherTrust(), *[REFUSED] * 5)
    assert not shut.hears("eve")
    assert after(shut, *[TeacherRecord()] * 20).hears("eve")


@given(st.lists(st.sampled_from([TAKEN, REFUSED, TeacherRecord()])))
def test_trust_is_bounded_and_monotonic(
    records: list[TeacherRecord],
) -> None:
    trust = after(TeacherTrust(), *records)
    assert 0 < trust.of("eve") <= 1
    assert after(trust, REFUSED).of("eve") <= after(trust, TeacherRecord()).of("eve")
    assert after(trust, TAKEN).of("eve") >= after(trust, TeacherRecord()).of("eve")
