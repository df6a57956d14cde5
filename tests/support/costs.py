"""A pytest plugin that records the CPU time of each test, including that of its processes.

`--record-costs=LOG` appends one line of JSON for each test, for each fixture that tests share, and
for each run of a fixed reference task, which makes the logs of different machines comparable.
"""

import ctypes
import json
import statistics
import sys
import time
from collections import Counter, defaultdict
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from tests.support.reach import take_files

PR_SET_CHILD_SUBREAPER = 36
REFERENCE_S = 0.8  # Costs are seconds on a machine that needs this long for the reference task.
REFERENCE_INTERVAL_S = 60
MIN_PROCESS_S = 0.05  # No test that ends sooner has waited for a process, so we need not look.


def reference_task_s():
    """Return the CPU time of a task that allocates, hashes and sorts, as imports and tests do."""
    began_s = time.thread_time()
    for _ in range(5):
        words = {str(number * 7919 % 100_003): [number] for number in range(30_000)}
        json.loads(json.dumps(sorted(words.items())))
    return time.thread_time() - began_s


def descendants_cpu_s():
    """Return the CPU time of all descendants."""
    this = psutil.Process()
    total_s = sum(this.cpu_times()[2:4])
    for child in this.children(recursive=True):
        with suppress(psutil.Error):
            total_s += sum(child.cpu_times()[:4])
    return total_s


def costs_of(log):
    """Return the cost of each test in a log. Tests divide the cost of the fixtures they share."""
    lines = [json.loads(line) for line in Path(log).read_text("utf-8").splitlines()]
    scale = REFERENCE_S / statistics.median(
        line["cpu_s"] for line in lines if line["kind"] == "reference"
    )
    tests = {line["name"]: line for line in lines if line["kind"] == "test"}
    fixtures_s = defaultdict(float)
    for line in lines:
        if line["kind"] == "fixture":
            fixtures_s[line["name"]] = max(fixtures_s[line["name"]], line["cpu_s"])
    users = Counter(name for test in tests.values() for name in test["fixtures"])
    return {
        (name, frozenset(test.get("markers", ()))): scale
        * (test["cpu_s"] + sum(fixtures_s[f] / users[f] for f in test["fixtures"]))
        for name, test in tests.items()
        if test["outcome"] == "passed"
    }


def files_of(log):
    """Return the source files that each test in a log, or one of its fixtures, has executed."""
    lines = [json.loads(line) for line in Path(log).read_text("utf-8").splitlines()]
    files = defaultdict(set)
    for line in lines:
        files[line.get("name")].update(line.get("files", ()))
    return {
        line["name"]: files[line["name"]].union(*(files[name] for name in line["fixtures"]))
        for line in lines
        if line["kind"] == "test"
    }


class Recorder:
    def __init__(self, log):
        self._log = log
        self._descendants_s = 0.0
        self._charged_s = time.process_time()
        self._looked_s = self._reference_due_s = time.monotonic()
        self._test_s = 0.0
        self._outcome = "passed"
        self._module = ""
        self._files = set()

    def _take_cpu_s(self):
        """Return the CPU time since the last call."""
        if time.monotonic() - self._looked_s > MIN_PROCESS_S:
            self._descendants_s = descendants_cpu_s()
        self._looked_s = time.monotonic()
        earlier_s = self._charged_s
        self._charged_s = time.process_time() + self._descendants_s
        return max(0.0, self._charged_s - earlier_s)

    def _write(self, kind, cpu_s, **fields):
        with self._log.open("a", encoding="utf-8") as file:
            file.write(json.dumps({"kind": kind, "cpu_s": round(cpu_s, 4), **fields}) + "\n")

    def _name_of(self, fixture):
        return f"{'' if fixture.scope == 'session' else self._module}::{fixture.argname}"

    @pytest.hookimpl(wrapper=True)
    def pytest_fixture_setup(self, fixturedef):
        if fixturedef.scope == "function":
            return (yield)
        self._test_s += self._take_cpu_s()
        self._files |= take_files()
        try:
            return (yield)
        finally:
            name = self._name_of(fixturedef)
            self._write("fixture", self._take_cpu_s(), name=name, files=sorted(take_files()))

    def pytest_runtest_logreport(self, report):
        if not report.passed:
            self._outcome = report.outcome

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item):
        if time.monotonic() >= self._reference_due_s:
            self._write("reference", reference_task_s())
            self._reference_due_s = time.monotonic() + REFERENCE_INTERVAL_S
        self._module = item.nodeid.partition("::")[0]
        self._take_cpu_s()
        take_files()
        self._files = set()
        self._test_s = 0.0
        self._outcome = "passed"
        began_s = time.monotonic()
        result = yield
        self._write(
            "test",
            self._test_s + self._take_cpu_s(),
            name=item.nodeid,
            wall_s=round(time.monotonic() - began_s, 3),
            outcome=self._outcome,
            files=sorted(self._files | take_files()),
            markers=sorted({marker.name for marker in item.iter_markers()}),
            fixtures=[f"{at}::{name}" for name in item.fixturenames for at in ("", self._module)],
        )
        return result


def pytest_addoption(parser):
    parser.addoption("--record-costs", metavar="LOG", help="append the tests' CPU times to LOG")


def pytest_configure(config):
    if log := config.getoption("record_costs"):
        Path(log).parent.mkdir(parents=True, exist_ok=True)
        if sys.platform == "linux":  # Processes that outlive their parent remain descendants.
            ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
        config.pluginmanager.register(Recorder(Path(log).absolute()))
