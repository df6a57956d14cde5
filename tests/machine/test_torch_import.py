"""A process that trains gets memory settings that avoid page faults."""

from __future__ import annotations

import os
import platform
import subprocess
import sys

import pytest

from coterie.machine.dependencies.torch_import import TORCH_VARIABLE, request_huge_pages


@pytest.mark.parametrize(
    ("kernel_setting", "given", "expected"),
    [
        ("always [madvise] never\n", None, "1"),
        ("always [madvise] never\n", "0", "0"),
        ("[always] madvise never\n", None, None),
        ("always madvise [never]\n", None, None),
        (None, None, None),
    ],
)
def test_the_variable_follows_the_kernel(kernel_setting, given, expected, tmp_path, monkeypatch):
    monkeypatch.setattr(os, "environ", {} if given is None else {TORCH_VARIABLE: given})
    if kernel_setting is not None:
        (tmp_path / "enabled").write_text(kernel_setting)
    request_huge_pages(tmp_path / "enabled")
    assert os.environ.get(TORCH_VARIABLE) == expected


COUNT_PAGE_FAULTS = """
from resource import RUSAGE_SELF, getrusage
from coterie.machine.dependencies.torch_import import reuse_freed_memory
reuse_freed_memory()
for _ in range(4):
    before = getrusage(RUSAGE_SELF).ru_minflt
    [b"x" * (3 << 20) for _ in range(6)]
print(getrusage(RUSAGE_SELF).ru_minflt - before)
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="Other allocators differ.")
def test_a_step_reuses_the_pages_of_the_previous_step():
    assert int(subprocess.check_output([sys.executable, "-c", COUNT_PAGE_FAULTS])) < 100


COUNT_FAULTS_OF_THREADS = """
from resource import RUSAGE_SELF, getrusage
from concurrent.futures import ThreadPoolExecutor
from coterie.machine.dependencies.torch_import import keep_freed_memory
keep_freed_memory()
with ThreadPoolExecutor(1) as thread:
    for _ in range(3):
        before = getrusage(RUSAGE_SELF).ru_minflt
        thread.submit(lambda: len([b"x" * (24 << 20) for _ in range(3)])).result()
print(getrusage(RUSAGE_SELF).ru_minflt - before)
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="Other allocators differ.")
def test_an_exchange_in_a_thread_reuses_the_pages_of_the_previous_one():
    assert int(subprocess.check_output([sys.executable, "-c", COUNT_FAULTS_OF_THREADS])) < 100
