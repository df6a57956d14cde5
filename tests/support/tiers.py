"""A pytest plugin that selects tests by their recorded cost, with `--tier` and `--part`.

Each test function has an allowance of CPU time in each tier, and its cases fill the tiers in their
order. A test without a record counts as cheap. `--choose` adds tests of the tier `long`.
"""

import zlib
from collections import Counter

import pytest

from tests.support.history import Pass, changed_since, git
from tests.support.records import Case, read_costs, read_reach
from tests.support.selection import Candidate, choose

TIERS = ("quick", "ci", "long")
QUICK_ALLOWANCE_S = 0.08
CI_ALLOWANCE_S = 0.4
UNKNOWN_LONG_S = 20.0


def assign_tiers(cases, costs_s):
    """Return the tier of each case."""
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
    return tiers


def candidates(cases, costs_s, passes):
    """Describe costly cases by what they cost, and by what has changed since they passed."""
    _, reach = read_reach()
    commit = git("rev-parse", "HEAD")
    # On machines without a history, each commit begins with other files.
    for case in sorted(cases, key=lambda case: zlib.crc32(f"{commit}{case.file}".encode())):
        last = passes.get(case.name, Pass("", 0.0))
        changed = changed_since(last.revision) & {case.file, *reach.get(case.function, ())}
        yield Candidate(case.name, costs_s.get(case.key, UNKNOWN_LONG_S), changed, last.passed_s)


def costs_of_files(cases, costs_s):
    files_s = Counter()
    for case in cases:
        files_s[case.file] += costs_s.get(case.key, UNKNOWN_LONG_S * ("long" in case.markers))
    return files_s


def divide(cases, costs_s, num_parts):
    """Return the part of each file, such that all parts cost about the same."""
    parts = {}
    loads_s = [0.0] * num_parts
    for file, cost_s in costs_of_files(cases, costs_s).most_common():
        parts[file] = loads_s.index(min(loads_s))
        loads_s[parts[file]] += cost_s
    return parts


def pytest_addoption(parser):
    parser.addoption("--tier", action="append", choices=TIERS, help="run the tests of this tier")
    parser.addoption("--part", metavar="K/N", help="run the Kth of N parts of the selected tests")
    parser.addoption("--costly-first", action="store_true", help="order the files by their cost")


@pytest.hookimpl(tryfirst=True)  # Tiers must not depend on `-k` or `-m`.
def pytest_collection_modifyitems(config, items):
    if not config.option.tier and not config.option.part:
        return
    costs_s = {key: total_s / num_cases for key, (num_cases, total_s) in read_costs().items()}
    cases = {
        item: Case(item.nodeid, frozenset(m.name for m in item.iter_markers())) for item in items
    }
    tiers = assign_tiers([*cases.values()], costs_s)
    chosen = [case for case, tier in tiers.items() if tier in (config.option.tier or TIERS)]
    if config.option.choose:
        costly = [case for case, tier in tiers.items() if tier == "long"]
        passes = config.pluginmanager.get_plugin("last-passes").passes()
        names = choose(candidates(costly, costs_s, passes), config.option.choose)
        chosen += [case for case in costly if case.name in names]
    if config.option.part:
        number, num_parts = map(int, config.option.part.split("/"))
        if not 1 <= number <= num_parts:
            raise pytest.UsageError(f"There is no part {number} of {num_parts}. Parts begin at 1.")
        parts = divide(chosen, costs_s, num_parts)
        chosen = [case for case in chosen if parts[case.file] == number - 1]
    kept = set(chosen)
    config.hook.pytest_deselected(items=[item for item in items if cases[item] not in kept])
    items[:] = [item for item in items if cases[item] in kept]
    if config.option.costly_first:
        files_s = costs_of_files(chosen, costs_s)
        items.sort(key=lambda item: -files_s[cases[item].file])
