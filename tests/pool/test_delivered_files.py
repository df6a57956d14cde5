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


@pytest.mark.parametrize(
    ("direct_runs", "sequences", "actual", "expected"),
    [
        ([FIRST], [], FIRST, ""),
        ([FIRST], [], {}, "v0/a.pt is missing"),
        ([FIRST], [], FIRST | {"extra": ""}, "extra should not exist"),
        ([], [], FIRST, "v0/a.pt should not exist"),
        ([{"key": Entry("file", 0o600)}], [], {"key": ""}, "mode 644 instead of 600"),
        (LOGS, [], {"log": "b\na\n"}, ""),
        (LOGS, [{"log": "a\nb\n"}], {"log": "b\n"}, "log has other contents"),
        ([FIRST, SECOND], [FIRST | SECOND_MOVED], FIRST | SECOND_MOVED, ""),
        ([FIRST, SECOND], [FIRST | SECOND_MOVED], FIRST | SECOND, "settings has other contents"),
    ],
)
def test_outcomes(direct_runs, sequences, actual, expected):
    runs = [[*map(entries, each)] for each in (direct_runs, sequences)]
    found = " ".join(judge(entries({}), *runs, entries(actual)))
    assert expected in found if expected else not found
