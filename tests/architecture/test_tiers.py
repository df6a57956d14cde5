"""Every test belongs to a suite and a tier, and `make test-all` runs each of them."""

import json
import os
import re
import shutil
import subprocess
from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.support import tiers
from tests.support.costs import REFERENCE_S, costs_of
from tests.support.tiers import ROOT, Case, assign_tiers, divide, has_turn

needs_make = pytest.mark.skipif(not shutil.which("make"), reason="needs make")
MARKERS = st.frozensets(st.sampled_from(["long", "smoke", "processes"]))
NAMES = st.from_regex(r"[a-d]\.py::test_[x-z]\[[0-9]\]", fullmatch=True)
CASES = st.lists(st.builds(Case, NAMES, MARKERS), unique_by=lambda case: case.name)


@given(CASES, st.data())
def test_ci_runs_each_smoke_test_and_something_of_each_file(cases, data):
    costs_s = {case.key: data.draw(st.floats(0, 100)) for case in cases}
    assigned = assign_tiers(cases, costs_s)
    in_ci = {case for case in cases if assigned[case] in ("quick", "ci")}
    assert {case for case in cases if "smoke" in case.markers} <= in_ci
    assert {case.file for case in cases if "long" not in case.markers} <= {c.file for c in in_ci}
    assert not any(assigned[case] == "quick" for case in cases if "processes" in case.markers)


def test_the_cases_of_a_function_fill_the_tiers_in_their_order():
    cases = [Case(f"a.py::test_a[{number}]") for number in range(100)]
    assigned = [*assign_tiers(cases, {"a.py::test_a": tiers.QUICK_ALLOWANCE_S / 2}).values()]
    assert assigned == sorted(assigned, key=tiers.TIERS.index)
    assert (assigned.count("quick"), assigned[2], assigned[-1]) == (2, "ci", "long")


def test_commits_take_turns_with_the_costly_tests():
    cases = [Case(f"a.py::test_a[{number}]") for number in range(50)]
    turns = [{case for case in cases if has_turn(case, str(commit))} for commit in range(200)]
    assert set().union(*turns) == set(cases)
    assert max(map(len, turns)) < len(cases) / 4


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
    for key, (_, total_s) in tiers.read_records().items():
        folder = key.split("/")[1]
        is_long = key.endswith(" long") or total_s > tiers.CI_ALLOWANCE_S
        long_s[folder if folder in ("libraries", "gpu") else "core"] += total_s * is_long
    assert 0 < long_s[suite] / num_workers / num_parts < 20 * 60, "Add a part in the Makefile."


@needs_make
@pytest.mark.processes
def test_a_part_is_repeated_unless_it_has_passed_on_this_commit(tmp_path):
    def git(*words):
        identity = ["-c", "user.name=test", "-c", "user.email=test@example.com"]
        subprocess.run(["git", *identity, *words], cwd=tmp_path, check=True, capture_output=True)

    def run_parts():
        done = make("test-all", folder=tmp_path)
        assert done.returncode != 0
        assert "bad FAILED" in done.stdout
        return re.findall(r"ran (\w+)", done.stdout)

    (tmp_path / ".ci").mkdir()
    shutil.copy(ROOT / ".ci/parts", tmp_path / ".ci")
    (tmp_path / ".gitignore").write_text("build\n")
    (tmp_path / "Makefile").write_text(
        "test-all:\n\t.ci/parts bad good\n"
        "test-bad:\n\t@echo ran bad; false\n"
        "test-good:\n\t@echo ran good\n"
    )
    git("init")
    git("add", ".")
    git("commit", "-m", "first")
    assert [run_parts(), run_parts()] == [["bad", "good"], ["bad"]]
    (tmp_path / "change").touch()
    assert run_parts() == ["bad", "good"]
    git("add", ".")
    git("commit", "-m", "second")
    assert [run_parts(), run_parts()] == [["bad", "good"], ["bad"]]
