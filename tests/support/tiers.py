"""A pytest plugin that selects tests by their recorded cost, with `--tier` and `--part`.

Each test function has an allowance of CPU time in each tier, and its cases fill the tiers in their
order. A test without a record counts as cheap. To update the records, run tests with
`--record-costs=LOG`, and then `python -m tests.support.tiers LOG`.
"""

import statistics
import subprocess
import sys
import zlib
from collections import Counter, defaultdict
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.support.costs import costs_of

ROOT = Path(__file__).parents[2]
COSTS_FILE = ROOT / "tests" / "costs.tsv"
TIERS = ("quick", "ci", "long")
QUICK_ALLOWANCE_S = 0.2
CI_ALLOWANCE_S = 3.5
MIN_RECORDED_S = 0.1
UNKNOWN_LONG_S = 5.0
NUM_TURNS = 20  # CI also runs one in so many of the tests that only their cost keeps out of it.


@dataclass(frozen=True)
class Case:
    """A test function with one set of parameters."""

    name: str
    markers: frozenset[str] = frozenset()

    @property
    def file(self):
        return self.name.partition("::")[0]

    @property
    def key(self):
        """The name of its record. Cases that are marked `long` tend to cost more than the rest."""
        return self.name.partition("[")[0] + " long" * ("long" in self.markers)


def assign_tiers(cases, costs_s):
    """Return the tier of each case. CI runs at least one case of each file that is not `long`."""
    tiers = {}
    spent_s = Counter()
    for case in cases:
        spent_s[case.key] += costs_s.get(case.key, 0.0)
        if "long" in case.markers and "smoke" not in case.markers:
            tiers[case] = "long"
        elif spent_s[case.key] <= QUICK_ALLOWANCE_S and not case.markers & {"processes", "long"}:
            tiers[case] = "quick"
        elif spent_s[case.key] <= CI_ALLOWANCE_S or "smoke" in case.markers:
            tiers[case] = "ci"
        else:
            tiers[case] = "long"
    covered = {case.file for case in cases if tiers[case] != "long"}
    for case in sorted(cases, key=lambda case: costs_s.get(case.key, 0.0)):
        if case.file not in covered and "long" not in case.markers:
            tiers[case] = "ci"
            covered.add(case.file)
    return tiers


def has_turn(case, commit):
    """Return whether a commit's CI runs this case, although it costs more than the allowance."""
    turn = zlib.crc32(case.name.encode()) + zlib.crc32(commit.encode())
    return "long" not in case.markers and turn % NUM_TURNS == 0


def divide(cases, costs_s, num_parts):
    """Return the part of each file, such that all parts cost about the same."""
    files_s = Counter()
    for case in cases:
        files_s[case.file] += costs_s.get(case.key, UNKNOWN_LONG_S * ("long" in case.markers))
    parts = {}
    loads_s = [0.0] * num_parts
    for file, cost_s in files_s.most_common():
        parts[file] = loads_s.index(min(loads_s))
        loads_s[parts[file]] += cost_s
    return parts


def read_records():
    """Return the number of cases and their total cost, for each key."""
    rows = (line.split("\t") for line in COSTS_FILE.read_text("utf-8").splitlines())
    return {key: (int(num_cases), float(total_s)) for key, num_cases, total_s in rows}


def update_costs(logs):
    """Replace the records of the tests in these logs, and drop those of deleted files."""
    records = read_records()
    measured_s = defaultdict(list)
    for (name, markers), cost_s in {k: v for log in logs for k, v in costs_of(log).items()}.items():
        measured_s[Case(name, markers).key].append(cost_s)
    for key, costs_s in measured_s.items():
        num_cases = max(len(costs_s), records.get(key, (0,))[0])  # A tier runs only some cases.
        records[key] = num_cases, num_cases * statistics.mean(costs_s)
    lines = [
        f"{key}\t{num_cases}\t{total_s:.2g}\n"
        if total_s < 10
        else f"{key}\t{num_cases}\t{total_s:.0f}\n"
        for key, (num_cases, total_s) in sorted(records.items())
        if total_s >= MIN_RECORDED_S and (ROOT / key.partition("::")[0]).exists()
    ]
    COSTS_FILE.write_text("".join(lines), "utf-8")


def _commit():
    words = ["git", "rev-parse", "HEAD"]
    try:
        return subprocess.run(words, cwd=ROOT, capture_output=True, text=True).stdout
    except OSError:
        return ""


def pytest_addoption(parser):
    parser.addoption("--tier", action="append", choices=TIERS, help="run the tests of this tier")
    parser.addoption(
        "--rotate", action="store_true", help="add this commit's share of costly tests"
    )
    parser.addoption("--part", metavar="K/N", help="run the Kth of N parts of the selected tests")


@pytest.hookimpl(tryfirst=True)  # Tiers must not depend on `-k` or `-m`.
def pytest_collection_modifyitems(config, items):
    if not config.option.tier and not config.option.part:
        return
    costs_s = {key: total_s / num_cases for key, (num_cases, total_s) in read_records().items()}
    cases = {
        item: Case(item.nodeid, frozenset(m.name for m in item.iter_markers())) for item in items
    }
    tiers = assign_tiers([*cases.values()], costs_s)
    commit = _commit() if config.option.rotate else None
    chosen = [
        case
        for case, tier in tiers.items()
        if tier in (config.option.tier or TIERS)
        or (tier == "long" and commit is not None and has_turn(case, commit))
    ]
    if config.option.part:
        number, num_parts = map(int, config.option.part.split("/"))
        if not 1 <= number <= num_parts:
            raise pytest.UsageError(f"There is no part {number} of {num_parts}. Parts begin at 1.")
        parts = divide(chosen, costs_s, num_parts)
        chosen = [case for case in chosen if parts[case.file] == number - 1]
    kept = set(chosen)
    config.hook.pytest_deselected(items=[item for item in items if cases[item] not in kept])
    items[:] = [item for item in items if cases[item] in kept]


if __name__ == "__main__":
    update_costs(sys.argv[1:])
