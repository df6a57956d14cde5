"""Join keys are written, read and shown without giving them away."""

from __future__ import annotations

import os
import stat
from pathlib import Path
from unittest.mock import MagicMock

import pytest
import zmq

from coterie.cluster.transport.control.keys import CoordinatorKeys, JoinKey
from coterie.errors import JoinError

KEYS, OTHER = CoordinatorKeys.make(), CoordinatorKeys.make()
GOOD = KEYS.join_key.text()


def mode(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def test_a_key_survives_text_and_file(tmp_path: Path) -> None:
    KEYS.join_key.write(tmp_path / "join.key")
    assert JoinKey.read(tmp_path / "join.key") == KEYS.join_key
    assert JoinKey.parse(f"  {GOOD}\r\n") == KEYS.join_key


def test_only_the_owner_can_read_a_key_file(tmp_path: Path) -> None:
    before = os.umask(0)
    try:
        KEYS.join_key.write(tmp_path / "join.key")
    finally:
        os.umask(before)
    assert mode(tmp_path / "join.key") == 0o600


def test_replacing_a_readable_file_makes_it_private(tmp_path: Path) -> None:
    path = tmp_path / "join.key"
    path.write_text("an older and longer text" * 10)
    path.chmod(0o644)
    KEYS.join_key.write(path)
    assert mode(path) == 0o600
    assert path.read_text() == GOOD + "\n"


NO_KEYS = {
    "nothing": "",
    "no body": "coterie:",
    "too short": GOOD[:-1],
    "too long": GOOD + "0",
    "another head": GOOD.replace("coterie:", "cluster:"),
    "no head": GOOD.removeprefix("coterie:"),
    "no colon": GOOD.replace(":", " ", 1),
    "two keys": f"{GOOD}\n{GOOD}",
    "not of Z85's alphabet, at the end": GOOD[:-1] + "~",
    "not of Z85's alphabet, at the start": GOOD[:8] + "~" + GOOD[9:],
    "not ASCII": "coterie:" + "é" * 80,
    "more than 32 bits in five digits": "coterie:" + "#" * 80,
}


@pytest.mark.parametrize("text", NO_KEYS.values(), ids=NO_KEYS)
def test_invalid_keys_are_refused(text: str) -> None:
    with pytest.raises(JoinError, match=r"not a valid join key. Copy the file join.key"):
        JoinKey.parse(text)


def test_a_refusal_does_not_quote_the_key() -> None:
    with pytest.raises(JoinError) as refusal:
        JoinKey.parse(GOOD + "0")
    assert KEYS.join_key.agent_secret.decode() not in str(refusal.value)


def test_a_missing_file_is_reported(tmp_path: Path) -> None:
    with pytest.raises(JoinError, match=r"join\.key: No such file"):
        JoinKey.read(tmp_path / "join.key")


def test_a_file_of_bytes_is_no_key(tmp_path: Path) -> None:
    (tmp_path / "join.key").write_bytes(b"\xff\xfe\x00" * 30)
    with pytest.raises(JoinError, match="join key"):
        JoinKey.read(tmp_path / "join.key")


def test_no_secret_is_shown() -> None:
    secrets = (KEYS.server_secret.decode(), KEYS.join_key.agent_secret.decode())
    for shown in (repr(KEYS), str(KEYS), repr(KEYS.join_key), f"{KEYS.join_key}"):
        assert not any(secret in shown for secret in secrets)


def test_the_join_key_does_not_contain_the_coordinators_secret() -> None:
    assert KEYS.server_secret.decode() not in KEYS.join_key.text()
    assert KEYS.join_key.agent_secret != KEYS.server_secret


def test_a_failed_write_keeps_the_previous_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "join.key"
    KEYS.join_key.write(path)
    with monkeypatch.context() as patch:
        patch.setattr(
            Path, "write_text", MagicMock(side_effect=OSError(28, "No space left on device"))
        )
        with pytest.raises(OSError, match="No space left"):
            OTHER.join_key.write(path)
    assert JoinKey.read(path) == KEYS.join_key
    assert list(tmp_path.iterdir()) == [path]


def test_public_and_secret_keys_match() -> None:
    assert zmq.curve_public(KEYS.server_secret) == KEYS.join_key.server_public
    assert KEYS.join_key.agent_public != KEYS.join_key.server_public


def test_every_run_has_different_keys() -> None:
    other = CoordinatorKeys.make()
    mine = {KEYS.server_secret, KEYS.join_key.agent_secret}
    assert not mine & {other.server_secret, other.join_key.agent_secret}
