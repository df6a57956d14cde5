"""The facts that decide whether a stopped script keeps its progress."""

import json

from coterie.runs.folder import stopping


def test_the_last_complete_progress_event_is_found_behind_other_events(tmp_path):
    assert stopping.last_progress(tmp_path) == {}
    events = [{"kind": "progress", "steps": steps} for steps in (1, 2)]
    events += [{"kind": "said", "text": '{"kind": "progress"}'}] * 9
    lines = [*map(json.dumps, events), '{"kind": "progress", "ste']
    (tmp_path / "events.jsonl").write_text("\n".join(lines))
    assert stopping.last_progress(tmp_path) == events[1]
