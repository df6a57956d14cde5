"""Freeing a DDP model must not join Gloo's threads, which deadlocks if one waits for the GIL."""

import subprocess
import sys
import time

import pytest

from tests.support.forks import await_exit, fork, run_program

pytestmark = pytest.mark.processes
FREE_MODEL = """
import gc, psutil, torch, torch.distributed as dist
dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
threads = {thread.id for thread in psutil.Process().threads()}
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
for _ in range(40):
    dist.destroy_process_group(dist.new_group())
dist.destroy_process_group()
del model
gc.collect()
assert threads <= {thread.id for thread in psutil.Process().threads()}
"""
AS_REAL_RANK = """
import torch._dynamo  # A later import would keep the default group in default arguments.
from coterie.machine.dependencies.torch_internals import bind_gloo
bind_gloo("127.0.0.1")
"""


@pytest.mark.slow
def test_a_real_rank_keeps_the_group_of_a_model_despite_many_newer_groups():
    subprocess.run([sys.executable, "-c", AS_REAL_RANK + FREE_MODEL], check=True)


def test_a_plain_run_keeps_the_group_of_a_model(tmp_path):
    script, log = tmp_path / "script.py", tmp_path / "log"
    script.write_text(FREE_MODEL)
    assert await_exit([fork(log, run_program, [script], tmp_path)], log) == [0], log.read_text()


def test_a_run_that_hangs_shows_its_stack(tmp_path):
    script, log = tmp_path / "script.py", tmp_path / "log"
    script.write_text("import ctypes; print('started', flush=True); ctypes.PyDLL(None).pause()")
    process = fork(log, run_program, [script], tmp_path, tmp_path)
    while process.is_alive() and "started" not in log.read_text():
        time.sleep(0.01)
    with pytest.raises(AssertionError, match=r'script\.py", line 1 in <module>'):
        await_exit([process], log, timeout_s=0)
