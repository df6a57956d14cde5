"""A pytest plugin that fails a run whose tests were skipped for a reason that can be removed.

It is active with `--strict-skips`, which the nightly run and a release use. It also skips the tests
of packages that this version of Python lacks.
"""

import re

import pytest

from coterie.config.installed import NEED_PYTHON_3_14, needs_other_python

# No installation or download removes these reasons. All others count as failures.
LASTING_REASONS = (
    r"no GPU on this machine",
    r"PyTorch has a GPU",
    r"This CPU cannot imitate an older one",
    r"this build of torch has no float16 kernel",
    r"needs Python 3\.1[45]",  # Another session runs these tests with that version.
    r"This version of \S+ has no ",
    r"The script has no guard for `__main__`",
    r"transformers cannot run a tiny one on text: (?!ImportError|ModuleNotFoundError)",
    # The default build of torchvision does not load beside the CPU build of torch. timm needs it.
    r"its processor needs torchvision",
    r"transformers cannot run a tiny one on text: ImportError: \w+ requires the timm library",
)


def is_lasting(reason):
    return any(re.match(pattern, reason) for pattern in LASTING_REASONS)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    return skip_for_other_python((yield), item)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    return skip_for_other_python((yield), collector)


def skip_for_other_python(report, node):
    """Skip a test that lacks a package which this version of Python cannot install."""
    for name in filter(needs_other_python, NEED_PYTHON_3_14):
        package = name.replace("_", "[-_]")
        missing = rf"(No module named|could not import) '{package}'|package {package} is not inst"
        if not report.passed and re.search(missing, str(report.longrepr)):
            report.outcome = "skipped"
            report.longrepr = str(node.path), 0, f"Skipped: needs Python 3.14 for {name}"
    return report


class Skips:
    def __init__(self):
        self._reasons = {}

    def pytest_runtest_logreport(self, report):
        if report.skipped and not hasattr(report, "wasxfail"):
            self._reasons[report.nodeid] = report.longrepr[2].removeprefix("Skipped: ")

    pytest_collectreport = pytest_runtest_logreport

    @pytest.hookimpl(trylast=True)
    def pytest_sessionfinish(self, session):
        for name, reason in sorted(self._reasons.items()):
            if not is_lasting(reason):
                print(
                    f"\n{name} was skipped, so it has not passed: {reason}\nProvide what it needs. "
                    "If no installation can, add the reason to tests/support/skips.py."
                )
                session.exitstatus = pytest.ExitCode.TESTS_FAILED


def pytest_addoption(parser):
    parser.addoption(
        "--strict-skips", action="store_true", help="fail if a skip has no lasting reason"
    )


def pytest_configure(config):
    if config.option.strict_skips and not hasattr(config, "workerinput"):
        config.pluginmanager.register(Skips())
