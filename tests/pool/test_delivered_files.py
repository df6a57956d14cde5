"""The judge of test_habits.py accepts right deliveries, and finds each kind of wrong one."""

from pathlib import PurePosixPath

import pytest

from tests.support.delivered_files import Entry, judge

FIRST = {"v0/settings": "a", "v0/a.pt": "a"}
SECOND = {"v0/settings": "b", "v0/b.pt": "b"}
SECOND_MOVED = {"v1/settings": "b", "v1/b.pt": "b"}
LOGS = [{"log": "a\n"}, {"log": "b\n"}]


def entries(files):
    found = {}
    for name, text in ({"run.sh": "", **files}).items():
        path = PurePosixPath("project", name)
        found[path] = text if isinstance(text, Entry) else Entry("file", 0o644, text.encode())
        found |= dict.fromkeys(path.parents[:-2], Entry("folder", 0o755))
    return found


def outcome(direct_runs, actual, queue, wait):
    notes = {"queue": queue, "wait": wait}
    return judge(entries({}), [*map(entries, direct_runs)], entries(actual), {}, notes)


@pytest.mark.parametrize(
    ("direct_runs", "actual", "note", "expected"),
    [
        ([FIRST], FIRST, "", "same"),
        ([FIRST], FIRST, "See v0.", "although no file differs"),
        ([FIRST], {}, "", "v0/a.pt is missing"),
        ([FIRST], {}, "See v0/.", "named"),
        ([FIRST], {}, "See v0/settings and v01.", "v0/a.pt is missing"),
        ([FIRST], FIRST | {"extra": ""}, "", "extra should not exist"),
        ([{"key": Entry("file", 0o600)}], {"key": ""}, "", "mode 644 instead of 600"),
        (LOGS, {"log": "b\na\n"}, "", "same"),
        (LOGS, {"log": "b\n"}, "See log.", "is lost"),
        ([FIRST, SECOND], FIRST | SECOND_MOVED, "v0 is now v1.", "named"),
        ([FIRST, SECOND], FIRST | SECOND_MOVED, "", "no note in queue or wait"),
        ([FIRST, SECOND], SECOND | FIRST | SECOND_MOVED, "v0 is now v1.", "mixes the files"),
        ([FIRST, SECOND], FIRST | {"v1/settings": "b", "v2/b.pt": "b"}, "v0", "nowhere whole"),
    ],
)
def test_outcomes(direct_runs, actual, note, expected):
    found = outcome(direct_runs, actual, note, note)
    assert expected in " ".join(found.causes or [found.verdict])


def test_both_screens_must_name_a_difference():
    assert "no note in wait" in outcome([FIRST], {}, "See v0.", "").causes[0]
