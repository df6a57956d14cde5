"""A guest key admits new agents for a time, and agents that were admitted for the whole run."""

from __future__ import annotations

import stat
from pathlib import Path
from unittest.mock import MagicMock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.cluster.transport.control.admission import (
    ADMITTED_FILE,
    GUEST_KEY_FILE,
    OWN_KEY_FILE,
    Admission,
    check_agent_name,
    to_agent_name,
)
from coterie.cluster.transport.control.keys import CoordinatorKeys, JoinKey
from coterie.errors import JoinError

KEYS = CoordinatorKeys.make()


def test_without_a_time_limit_there_is_no_guest_key(tmp_path: Path) -> None:
    admission = Admission.for_run(KEYS.join_key, tmp_path, None, is_new_run=True)
    assert [path.name for path in tmp_path.iterdir()] == [OWN_KEY_FILE]
    assert admission.is_known(KEYS.join_key.agent_public)
    assert not admission.is_known(CoordinatorKeys.make().join_key.agent_public)
    assert not admission.is_known(b"")


def test_a_guest_key_is_for_the_same_coordinator_and_private(tmp_path: Path) -> None:
    admission = Admission.for_run(KEYS.join_key, tmp_path, 5.0, is_new_run=True)
    guest = JoinKey.read(tmp_path / GUEST_KEY_FILE)
    assert guest.server_public == KEYS.join_key.server_public
    assert guest.agent_secret != KEYS.join_key.agent_secret
    assert admission.is_known(guest.agent_public)
    for name in (GUEST_KEY_FILE, ADMITTED_FILE):
        assert stat.S_IMODE((tmp_path / name).stat().st_mode) == 0o600


def test_a_restarted_coordinator_recognises_admitted_guests(tmp_path: Path) -> None:
    before = Admission.for_run(KEYS.join_key, tmp_path, 5.0, is_new_run=True)
    assert before.guest_key is not None
    assert not before.refusal(b"ann", before.guest_key, before.guest_until_s)
    after = Admission.for_run(KEYS.join_key, tmp_path, 5.0, is_new_run=False)
    assert after == before
    late_s = after.guest_until_s + 60.0
    assert not after.refusal(b"ann", before.guest_key, late_s)
    assert not after.refusal(b"bob", KEYS.join_key.agent_public, late_s)
    assert "expired 1.0 minutes ago" in after.refusal(b"bob", before.guest_key, late_s)


def test_a_damaged_list_of_guests_is_refused(tmp_path: Path) -> None:
    Admission.for_run(KEYS.join_key, tmp_path, 5.0, is_new_run=True)
    (tmp_path / ADMITTED_FILE).write_text("yesterday")
    with pytest.raises(JoinError, match="Cannot read the admitted agents"):
        Admission.for_run(KEYS.join_key, tmp_path, 5.0, is_new_run=False)


def test_a_full_disk_does_not_prevent_admission(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = Admission.for_run(KEYS.join_key, tmp_path, 5.0, is_new_run=True)
    assert before.guest_key is not None
    assert not before.refusal(b"ann", before.guest_key, before.guest_until_s)
    with monkeypatch.context() as patch:
        full = MagicMock(side_effect=OSError(28, "No space left on device"))
        patch.setattr("coterie.cluster.transport.control.admission.write_secret", full)
        assert not before.refusal(b"bob", before.guest_key, before.guest_until_s)
    after = Admission.for_run(KEYS.join_key, tmp_path, 5.0, is_new_run=False)
    assert after.admitted_ids == {b"ann"}


@pytest.mark.parametrize("name", ["hub", "agent-0", "coordinator", "lab/../../box", "", "x" * 5000])
def test_names_of_the_run_s_own_processes_need_its_own_key(name: str, tmp_path: Path) -> None:
    admission = Admission.for_run(
        KEYS.join_key, tmp_path, None, is_new_run=True, own_names=("agent-0",)
    )
    own = JoinKey.read(tmp_path / OWN_KEY_FILE).agent_public
    assert admission.is_known(own)
    assert admission.name_refusal(name, own) == ""
    refusal = admission.name_refusal(name, KEYS.join_key.agent_public)
    assert "with --name" in refusal
    assert len(refusal) < 300
    assert admission.name_refusal("ann", KEYS.join_key.agent_public) == ""


INVALID = [
    "",
    "hub",
    "coordinator",
    "lab/../../box",
    "..",
    ".hidden",
    "-x",
    "a b",
    "a\n",
    "ä",
    "x" * 65,
]


@pytest.mark.parametrize("name", [*INVALID, "x" * 5000, "lab\udcff", "a\x1b[31m"])
def test_names_that_no_agent_may_have(name):
    with pytest.raises(JoinError, match="with --name") as refused:
        check_agent_name(name)
    assert str(refused.value).isprintable()
    assert len(str(refused.value)) < 300


@pytest.mark.slow
@given(st.text(), st.integers(1, 64))
def test_every_machine_has_a_name_for_its_agent(host, max_length):
    check_agent_name(to_agent_name(host, max_length))
