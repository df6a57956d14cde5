"""Stores what each test function costs, and which source files it executes.

`python -m tests.support.records PYTEST_ARGUMENTS` runs tests and replaces their records.
"""

import base64
import statistics
import subprocess
import sys
import tempfile
import zlib
from collections import defaultdict
from dataclasses import dataclass
from pathlib import Path

from tests.support.costs import costs_of, files_of
from tests.support.reach import marking

ROOT = Path(__file__).parents[2]
COSTS_FILE = ROOT / "tests" / "costs.tsv"
# It lists the source files, and then each function with a compressed mask of those that it runs.
REACH_FILE = ROOT / "tests" / "reach.tsv"
MIN_RECORDED_S = 0.1
# These tests run other installations of Coterie, which leave no marks.
UNOBSERVED = ("tests/containers/", "tests/systems/", "tests/pool/test_ssh_hosts.py")


@dataclass(frozen=True)
class Case:
    """A test function with one set of parameters."""

    name: str
    markers: frozenset[str] = frozenset()

    @property
    def file(self):
        return self.name.partition("::")[0]

    @property
    def function(self):
        return self.name.partition("[")[0]

    @property
    def key(self):
        """The name of its cost. Cases that are marked `long` tend to cost more than the rest."""
        return self.function + (" long" if "long" in self.markers else "")


def read_costs():
    """Return the number of cases and their total cost, for each key."""
    rows = (line.split("\t") for line in COSTS_FILE.read_text("utf-8").splitlines())
    return {key: (int(num_cases), float(total_s)) for key, num_cases, total_s in rows}


def update_costs(logs):
    """Replace the costs of the tests in these logs, and drop those of deleted files."""
    records = read_costs()
    measured_s = defaultdict(list)
    for (name, markers), cost_s in {k: v for log in logs for k, v in costs_of(log).items()}.items():
        measured_s[Case(name, markers).key].append(cost_s)
    for key, costs_s in measured_s.items():
        num_cases = max(len(costs_s), records.get(key, (0,))[0])  # A tier runs only some cases.
        records[key] = num_cases, num_cases * statistics.mean(costs_s)
    lines = [
        f"{key}\t{num_cases}\t{total_s:{'.2g' if total_s < 10 else '.0f'}}\n"
        for key, (num_cases, total_s) in sorted(records.items())
        if total_s >= MIN_RECORDED_S and (ROOT / Case(key).file).exists()
    ]
    COSTS_FILE.write_text("".join(lines), "utf-8")


def read_reach():
    """Return the known source files, and those that each function executes."""
    rows = [line.split("\t") for line in REACH_FILE.read_text("utf-8").splitlines()]
    sources = [row[0] for row in rows if len(row) == 1]
    reach = {}
    for function, text in rows[len(sources) :]:
        mask = zlib.decompress(base64.b64decode(text))
        reach[function] = frozenset(sources[index] for index, bit in enumerate(mask) if bit)
    return sources, reach


def update_reach(logs):
    """Add the files that the tests in these logs have executed. Other cases may run others."""
    sources, reach = read_reach()
    for log in logs:
        for name, files in files_of(log).items():
            function = Case(name).function
            if not function.startswith(UNOBSERVED):
                reach[function] = reach.get(function, frozenset()) | files
    sources += sorted(set().union(*reach.values()) - {*sources})  # Other masks stay as they are.
    lines = [*sources]
    for function in sorted(reach.keys() & {key.removesuffix(" long") for key in read_costs()}):
        mask = bytes(source in reach[function] for source in sources).rstrip(b"\0")
        lines.append(f"{function}\t{base64.b64encode(zlib.compress(mask, 9)).decode()}")
    REACH_FILE.write_text("".join(f"{line}\n" for line in lines), "utf-8")


def main(arguments):
    with tempfile.TemporaryDirectory() as folder, marking(ROOT / "src" / "coterie", ROOT):
        log = Path(folder) / "costs.jsonl"
        # With several workers, marks could not be assigned to their tests.
        options = ["-p", "no:xdist", f"--record-costs={log}"]
        done = subprocess.run([sys.executable, "-m", "pytest", *options, *arguments])
        if log.exists():
            update_costs([log])
            update_reach([log])
    return done.returncode


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
