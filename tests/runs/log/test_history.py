"""The duration, the agents and the changes of a run are read from all of its starts."""

import json

import pytest

from coterie.runs.log import history
from coterie.runs.log.history import RunHistory

EVENTS = [
    (100, "run", {"agents": 2, "prepared_s": 3}),
    (101, "agent", {"member": "pi", "state": "ready"}),
    (102, "said", {"text": '"kind": "run"'}),
    (110, "progress", {}),  # This start is killed.
    (500, "run", {"agents": 1, "num_train": 8}),
    (501, "changed", {"settings": {"batch": [4, 8]}}),
    (520, "stopped", {"ok": True}),
    (900, "compared", {"seconds": 2}),
]


def lines(events):
    stamped = (
        {"seq": seq, "time_s": time_s, "kind": kind, **fields}
        for seq, (time_s, kind, fields) in enumerate(events)
    )
    return "".join(json.dumps(event) + "\n" for event in stamped)


@pytest.mark.parametrize("chunk_bytes", [1, 100, 1 << 20])
def test_breaks_before_a_resume_do_not_count(tmp_path, monkeypatch, chunk_bytes):
    monkeypatch.setattr(history, "CHUNK_BYTES", chunk_bytes)
    (log := tmp_path / "log").write_text(lines(EVENTS) + '{"kind": "run", "ti')
    found = RunHistory().caught_up(log)
    assert (found.duration_s, found.started_s, found.num_train) == (13 + 20 + 2, 100, 8)
    assert (found.agents, found.earlier_values) == ({"pi": True}, {"batch": [4]})


def test_a_log_that_grows_or_is_replaced_gives_what_a_new_reader_gets(tmp_path):
    log = tmp_path / "log"
    text = lines(EVENTS)
    followed = RunHistory()
    for content in [*(text[:end] for end in range(0, len(text), 37)), text, lines(EVENTS[4:]), ""]:
        log.write_text(content)
        followed = followed.caught_up(log)
        assert followed == RunHistory().caught_up(log)
