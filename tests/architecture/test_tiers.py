"""Every test belongs to a suite and a tier, and `make test-all` runs each of them."""

import json
import os
import re
import shutil
import subprocess
import sys
from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support import records, tiers
from tests.support.costs import REFERENCE_S, costs_of
from tests.support.reach import marking
from tests.support.records import ROOT, Case
from tests.support.selection import Candidate, choose
from tests.support.tiers import assign_tiers, divide

needs_make = pytest.mark.skipif(not shutil.which("make"), reason="needs make")
MARKERS = st.frozensets(st.sampled_from(["long", "smoke", "processes"]))
NAMES = st.from_regex(r"[a-d]\.py::test_[x-z]\[[0-9]\]", fullmatch=True)
CASES = st.lists(st.builds(Case, NAMES, MARKERS), unique_by=lambda case: case.name)


@given(CASES, st.data())
def test_ci_runs_each_smoke_test(cases, data):
    costs_s = {case.key: data.draw(st.floats(0, 100)) for case in cases}
    assigned = assign_tiers(cases, costs_s)
    in_ci = {case for case in cases if assigned[case] in ("quick", "ci")}
    assert {case for case in cases if "smoke" in case.markers} <= in_ci
    assert not any(assigned[case] == "quick" for case in cases if "processes" in case.markers)


def test_the_cases_of_a_function_fill_the_tiers_in_their_order():
    cases = [Case(f"a.py::test_a[{number}]") for number in range(100)]
    assigned = [*assign_tiers(cases, {"a.py::test_a": tiers.QUICK_ALLOWANCE_S / 2}).values()]
    assert assigned == sorted(assigned, key=tiers.TIERS.index)
    assert (assigned.count("quick"), assigned[2], assigned[-1]) == (2, "ci", "long")


def test_the_change_comes_first_and_then_the_oldest_pass():
    common = [Candidate(f"common-{n}", 1, frozenset({"errors.py"}), 50 + n) for n in range(9)]
    rare = Candidate("rare", 2, frozenset({"errors.py", "lora.py"}), 99)
    others = [Candidate("new", 1, passed_s=9), Candidate("old", 1, passed_s=1), Candidate("big", 5)]
    assert choose([*common, *others, rare], 4) == {"rare", "common-0", "old"}


def test_every_case_gets_its_turn_although_others_always_run_the_change():
    passed_s = dict.fromkeys(map(str, range(20)), 0)
    for now_s in range(1, 21):
        cases = [
            Candidate(name, 1, frozenset({"a.py"} if int(name) < 10 else ()), last_s)
            for name, last_s in passed_s.items()
        ]
        chosen = choose(cases, 4)
        assert len(chosen) == 4
        passed_s |= dict.fromkeys(chosen, now_s)
    assert all(passed_s.values())


@pytest.mark.processes
def test_a_file_counts_if_a_crashed_child_ran_it_but_not_if_it_was_only_imported(tmp_path):
    (tmp_path / "shop").mkdir()
    for name in "__init__", "called", "imported":
        (tmp_path / f"shop/{name}.py").write_text("import os\ndef end(): os._exit(1)\n")
    child = "from shop import called, imported; called.end()"
    parent = (
        "import shop, subprocess, sys; from tests.support.reach import take_files;"
        f"subprocess.run([sys.executable, '-c', {child!r}]); print(take_files(), take_files())"
    )
    variables = os.environ | {"PYTHONPATH": str(tmp_path)}
    with marking(tmp_path / "shop", tmp_path):
        output = subprocess.check_output([sys.executable, "-c", parent], cwd=ROOT, env=variables)
    assert output.strip() == b"{'shop/called.py'} set()"
    assert not [*tmp_path.rglob("*.pyc")]


def test_the_records_name_existing_source_files():
    sources, reach = records.read_reach()
    missing = [name for name in sources if not (ROOT / name).exists()]
    assert reach
    assert len(missing) < len(sources) / 50, "Rename the moved files in tests/reach.tsv."


def test_parts_cost_about_the_same():
    costs_s = {f"{cost_s}.py::test_a": cost_s for cost_s in range(1, 13)}
    parts = divide([*map(Case, costs_s)], costs_s, 3)
    loads_s = Counter()
    for key, cost_s in costs_s.items():
        loads_s[parts[Case(key).file]] += cost_s
    assert loads_s == {0: 26, 1: 26, 2: 26}


def test_costs_are_relative_to_the_reference_and_include_shared_fixtures(tmp_path):
    test = {"kind": "test", "cpu_s": 2, "fixtures": ["model"], "outcome": "passed", "markers": []}
    lines = [
        {"kind": "reference", "cpu_s": 2 * REFERENCE_S},
        {"kind": "fixture", "cpu_s": 8, "name": "model"},
        test | {"name": "a"},
        test | {"name": "b", "outcome": "failed"},
    ]
    (tmp_path / "log").write_text("\n".join(map(json.dumps, lines)))
    assert costs_of(tmp_path / "log") == {("a", frozenset()): 3}


def make(*words, folder=ROOT):
    variables = {name: value for name, value in os.environ.items() if not name.startswith("MAKE")}
    variables.pop("PARTS", None)
    command = ["make", "--silent", "PYTHON=python3", *words]
    return subprocess.run(command, cwd=folder, env=variables, capture_output=True, text=True)


@needs_make
def test_the_parts_run_every_tier_of_every_file():
    targets = [f"test-{part}" for part in make("list-parts").stdout.split()]
    commands = make("--dry-run", *targets).stdout.replace("\\\n", " ").splitlines()
    files = [path.relative_to(ROOT) for path in (ROOT / "tests").rglob("test_*.py")]
    shares = Counter()
    for command in (each for each in commands if "-m pytest" in each):
        paths = re.findall(r"\s(tests\S*)", command)
        ignored = re.findall(r"--ignore=(\S+)", command)
        num_parts = int([1, *re.findall(r"--part \d+/(\d+)", command)][-1])
        for file in files:
            if any(map(file.is_relative_to, paths)) and not any(map(file.is_relative_to, ignored)):
                for tier in re.findall(r"--tier (\w+)", command) or tiers.TIERS:
                    shares[file, tier] += 1 / num_parts
    assert not [(f, t) for f in files for t in tiers.TIERS if round(shares[f, t], 6) != 1]


@needs_make
@pytest.mark.parametrize(("suite", "num_workers"), [("core", 1), ("libraries", 2), ("gpu", 2)])
def test_the_recorded_costs_leave_a_third_of_each_part_for_waiting(suite, num_workers):
    num_parts = make("list-parts").stdout.count(f"long-{suite}")
    long_s = Counter()
    for key, (_, total_s) in records.read_costs().items():
        folder = key.split("/")[1]
        is_long = key.endswith(" long") or total_s > tiers.CI_ALLOWANCE_S
        long_s[folder if folder in ("libraries", "gpu") else "core"] += total_s * is_long
    assert 0 < long_s[suite] / num_workers / num_parts < 20 * 60, "Add a part in the Makefile."


@pytest.mark.processes
@pytest.mark.skipif(sys.platform != "linux", reason="The script is for Linux.")
@pytest.mark.parametrize("failing", ["test-core", "check", "nothing"])
def test_ci_runs_every_step_and_ends_with_their_times(tmp_path, failing):
    # With these stand-ins, the script installs nothing.
    for name in "make", "ip", "tc", "nft", "g++", "chromium", "python":
        (tmp_path / name).write_text(f'#!/bin/sh\ncase " $* " in *" {failing} "*) exit 1;; esac\n')
        (tmp_path / name).chmod(0o755)
    variables = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "PYTHON": "python"}
    done = subprocess.run([ROOT / ".ci/run"], env=variables, capture_output=True, text=True)
    table = done.stdout.rpartition("\n\n")[2]
    outcomes = dict(re.findall(r"^(\S+).* (passed|FAILED) +\d+ s$", table, re.MULTILINE))
    assert {"check", "test", "test-core", "test-libraries", "test-gpu", "test-smoke"} <= {*outcomes}
    assert table.splitlines()[-1].startswith("total")
    if failing == "nothing":
        assert (done.returncode, {*outcomes.values()}) == (0, {"passed"})
    else:
        assert (done.returncode, outcomes[failing], outcomes["test-gpu"]) == (1, "FAILED", "passed")
