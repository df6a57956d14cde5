"""A pytest plugin that remembers when each case last passed on this machine, and on which code.

The history lies in the user's cache, so that a fresh clone has it too. If `.ci/parts` sets
TESTED_CODE to the name of a snapshot, cases whose pass still holds for it are not repeated. The
recorded pass of the whole TESTED_PART counts as a pass of each case that it included.
"""

import functools
import os
import sqlite3
import subprocess
import sys
import time
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support import snapshots
from tests.support.records import ROOT, Case, read_reach

ENVIRONMENT = Path(sys.prefix).name
SCHEMA = """
PRAGMA journal_mode = WAL;
PRAGMA synchronous = NORMAL;
CREATE TABLE IF NOT EXISTS passes (
    environment, name, revision, passed_s, code, PRIMARY KEY (environment, name)
);
"""


class Pass(NamedTuple):
    revision: str
    passed_s: float


def git(*words):
    """Return the output of a command, which is empty if there is no git or no such revision."""
    try:
        done = subprocess.run(["git", *words], cwd=ROOT, capture_output=True, encoding="utf-8")
    except OSError:
        return ""
    return done.stdout.strip() if done.returncode == 0 else ""


@functools.cache
def changed_since(revision):
    """Return the files that differ from a revision. An unknown one means the last release."""
    if not git("rev-parse", "--verify", f"{revision}^{{commit}}"):
        revision = git("log", "-1", "--format=%H~", "-G^version = ", "--", "pyproject.toml")
    return frozenset(git("diff", "--name-only", "--no-renames", revision, "--").splitlines())


class History:
    def __init__(self, config):
        path = snapshots.HISTORY_FILE
        path.parent.mkdir(parents=True, exist_ok=True)
        self._database = sqlite3.connect(path, timeout=60, isolation_level=None)
        self._is_worker = hasattr(config, "workerinput")
        if not self._is_worker:
            self._database.executescript(SCHEMA)
        self._revision = git("rev-parse", "HEAD")
        # Neither a test's own pytest nor its `make` may skip anything.
        self._code = os.environ.pop("TESTED_CODE", "")
        self._part = os.environ.pop("TESTED_PART", "")
        self._modules_file = os.environ.pop("MODULES_FILE", os.devnull)
        package = getattr(sys.modules.get("coterie"), "__file__", __file__)
        if self._code and not Path(package).resolve().is_relative_to(config.rootpath.resolve()):
            raise pytest.UsageError(
                f"{package} is not in this checkout. Unset PYTHONPATH and VENV."
            )
        self._skipped = set()
        self._passing = set()
        self._has_passes = False
        # All workers must choose the same cases, even if another run writes meanwhile.
        if self._is_worker:
            self._code, self._rows, self._part_pass = config.workerinput["history"]
            self._modules_file = config.workerinput["modules_file"]
        else:
            query = "SELECT name, revision, passed_s, code FROM passes WHERE environment = ?"
            self._rows = self._database.execute(query, [ENVIRONMENT]).fetchall()
            self._part_pass = self._usable_part_pass()

    def passes(self):
        return {name: Pass(revision, passed_s) for name, revision, passed_s, _ in self._rows}

    def _usable_part_pass(self):
        """Return the part's last pass, unless it chose its cases by other costs or records."""
        record = snapshots.read_passes().get(self._part, {})
        if record.get("modules") and (earlier := snapshots.load(record["code"])):
            tested = snapshots.load(self._code)
            if all(earlier.get(name) == tested.get(name) for name in snapshots.RECORDS):
                return record
        return {"code": None, "modules": [], "skipped": []}

    def _still_passed(self, items, uses_records):
        """Return the cases whose last pass holds for the tested code."""
        _, reach = read_reach()
        recorded_sources = set().union(*reach.values())
        tested = snapshots.load(self._code)
        changes = {}
        codes = {name: code for name, _, _, code in self._rows}
        part_pass = self._part_pass
        for code in {*codes.values(), part_pass["code"]} - {None}:
            if earlier := snapshots.load(code):
                changes[code] = snapshots.compare(earlier, tested, recorded_sources)
        passed = set()
        for item in items:
            case = Case(item.nodeid)
            own_code = codes.get(case.name)
            found = [changes.get(own_code)]
            was_in_part = (
                case.file in part_pass["modules"] and case.name not in part_pass["skipped"]
            )
            if was_in_part and own_code != "failed":
                found.append(changes[part_pass["code"]])
            reached = reach.get(case.function) if uses_records else None
            if any(change and not change.voids(case.file, reached) for change in found):
                passed.add(item)
        return passed

    @pytest.hookimpl(optionalhook=True)
    def pytest_configure_node(self, node):
        node.workerinput["history"] = self._code, self._rows, self._part_pass
        node.workerinput["modules_file"] = self._modules_file

    @pytest.hookimpl(optionalhook=True)
    def pytest_testnodedown(self, node):
        self._has_passes |= getattr(node, "workeroutput", {}).get("has_passes", False)

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, config, items):
        if not self._code:
            return
        modules = {Case(item.nodeid).file for item in items}
        with open(self._modules_file, "ab", buffering=0) as file:  # Workers append side by side.
            file.write("".join(f"{module}\n" for module in modules).encode())
        # CI's tiers always repeat, and records do not describe other systems or versions.
        passed = self._still_passed(items, uses_records=config.option.tier == ["long"])
        config.hook.pytest_deselected(items=[*passed])
        items[:] = [item for item in items if item not in passed]
        self._has_passes = bool(passed)
        if self._is_worker:
            config.workeroutput["has_passes"] = self._has_passes

    def pytest_runtest_logreport(self, report):
        if self._is_worker:
            return
        name = report.nodeid
        if report.failed:
            self._passing.discard(name)
            replace = "REPLACE INTO passes VALUES (?, ?, '', 0, 'failed')"
            self._database.execute(replace, [ENVIRONMENT, name])
        elif report.skipped and not hasattr(report, "wasxfail"):
            self._skipped.add(name)
        elif report.when == "call":
            self._passing.add(name)
        elif report.when == "teardown" and name in self._passing:
            self._has_passes = True
            self._database.execute(
                "INSERT INTO passes VALUES (?, ?, ?, ?, ?) ON CONFLICT (environment, name) DO "
                "UPDATE SET revision = excluded.revision, passed_s = excluded.passed_s, "
                "code = coalesce(excluded.code, nullif(code, 'failed'))",
                [ENVIRONMENT, name, self._revision, time.time(), self._code or None],
            )

    def pytest_sessionfinish(self, session, exitstatus):
        self._database.close()
        success, no_tests = pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED
        if self._code and not self._is_worker and exitstatus in (success, no_tests):
            session.exitstatus = success if self._has_passes else no_tests
            if not self._has_passes:
                print("\nEvery test was skipped. CONTRIBUTING.md lists what this part needs.")
            for name in self._skipped & {name for name, *_, code in self._rows if code == "failed"}:
                print(f"\n{name} failed when it last ran, and is now skipped. Make it pass.")
                session.exitstatus = pytest.ExitCode.TESTS_FAILED


def pytest_addoption(parser):
    parser.addoption(
        "--choose",
        type=float,
        default=0,
        metavar="SECONDS",
        help="add costly tests for this CPU time, by the change and then by their last pass",
    )


def pytest_configure(config):
    is_shared = "history" in getattr(config, "workerinput", {})
    if config.option.choose or os.environ.get("TESTED_CODE") or is_shared:
        config.pluginmanager.register(History(config), "last-passes")
