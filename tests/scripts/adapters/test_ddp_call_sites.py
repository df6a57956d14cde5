"""The adapter reads the common ways to reduce a metric and to accumulate gradients."""

import runpy
import sys

import pytest

from coterie.scripts.adapters.shared_ddp.accumulation import Accumulation, find_accumulation
from coterie.scripts.adapters.shared_ddp.call_sites import usage_at
from coterie.scripts.adapters.shared_ddp.metrics import script_stack

HEAD = """
import torch
def get_world_size(): return 2
def summed(x):
    y = x.clone()
    all_reduce(y)
    return y
def averaged(x, nprocs):
    all_reduce(x)
    return x.div_(nprocs)
t, u, world_size, sampler = torch.ones(2), torch.ones(1, requires_grad=True), 2, [0]
size = get_world_size()
"""


def usage_of(folder, text):
    (path := folder / "train.py").write_text(HEAD + text)
    found = []
    runpy.run_path(str(path), {"all_reduce": lambda _: found.append(usage_at(script_stack()[1:]))})
    return found[0]


@pytest.mark.parametrize(
    ("text", "averaged"),
    [
        ("all_reduce(t)\nprint(t / 10, u / world_size)", []),
        ("all_reduce(t)\nt /= size", [0, 1]),
        ("t = t / world_size\nall_reduce(t)", [0, 1]),
        ("all_reduce(t)\nprint(t[0].item() / world_size, t[1] / 10)", [0]),
        ("all_reduce(t)\na, b = t.tolist()\nprint(a, b / (3 * get_world_size()))", [1]),
        ("print(summed(t) / world_size)", [0, 1]),
        ("v = summed(t)\nprint(v / world_size)", [0, 1]),
        ("v = summed(t)\nprint(summed(u) / world_size)", []),
        ("averaged(t, 2)", [0, 1]),
        ("all_reduce(t)\nt = torch.ones(2)\nall_reduce(t)\nt /= size", []),
        ("t /= size\nt = torch.ones(2)\nall_reduce(t)", []),
        ("for each in (t, u):\n    all_reduce(each)\nprint(t / size, u / size)", [0, 1]),
    ],
)
def test_a_mean_is_told_from_a_total(tmp_path, text, averaged):
    usage = usage_of(tmp_path, text)
    assert [index for index in range(2) if usage.is_averaged(index)] == averaged


def test_a_total_stays_one_if_it_is_divided_by_the_samples_of_a_rank(tmp_path):
    assert usage_of(tmp_path, "t /= len(sampler)\nv = averaged(t, 2)").is_per_rank_total


@pytest.mark.parametrize(("divisor", "divides"), [("t[0]", True), ("2", False)])
def test_a_count_that_divides_the_loss_is_noticed(tmp_path, divisor, divides):
    text = f"all_reduce(t)\nloss = u / {divisor}\nloss.backward()"
    assert usage_of(tmp_path, text).divides_loss == divides


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        ("opt.step()\n    if i % 10 == 0: print(i)", Accumulation(1)),
        ("if (i + 1) % config['k'] == 0: scaler.step(optimizer)", Accumulation(3, False)),
        ("due = i % 4 == 3 or is_last\n    if due: opt.step()", Accumulation(4)),
        ("for _ in range(grad_accum): pass\n    opt.step()", Accumulation(5)),
    ],
)
def test_the_number_of_accumulated_batches_is_read(tmp_path, body, expected):
    text = f"config, grad_accum = dict(k=3), 5\nfound = find()\nfor i in ():\n    {body}"
    (path := tmp_path / "train.py").write_text(text)
    variables = runpy.run_path(str(path), {"find": lambda: find_accumulation([sys._getframe(1)])})
    assert variables["found"] == expected
