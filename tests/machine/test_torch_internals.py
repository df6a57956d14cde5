"""Each private name of torch still does what Coterie relies on, and no other module uses one."""

from __future__ import annotations

import copy
import inspect
import logging
import re
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.optim import Optimizer

from coterie.machine.dependencies import torch_internals as internals
from coterie.machine.dependencies.torch_internals import defer_compiler, result_dtypes

CLASSES = [c for c in vars(torch.optim).values() if inspect.isclass(c) and issubclass(c, Optimizer)]
DENSE = [cls for cls in CLASSES if cls not in (Optimizer, torch.optim.SparseAdam)]
needs_compiler = pytest.mark.skipif(
    torch.__version__ < "2.10", reason="This version of torch has no compiler for Python 3.14"
)


@pytest.fixture
def restored_classes(monkeypatch):
    for cls in CLASSES:
        for name, method in list(vars(cls).items()):
            if inspect.isfunction(method):
                monkeypatch.setattr(cls, name, method)


def trained(cls: type[Optimizer]) -> torch.Tensor:
    weight = torch.nn.Parameter(torch.arange(4.0).reshape(2, 2))

    def closure() -> torch.Tensor:
        optimizer.zero_grad()
        (loss := weight.sin().sum()).backward()
        return loss

    optimizer = cls([weight], lr=0.1)
    optimizer.step(closure)
    state, optimizer = copy.deepcopy(optimizer.state_dict()), cls([weight], lr=0.5)
    optimizer.load_state_dict(state)
    optimizer.step(closure)
    assert torch.is_grad_enabled()
    return weight.detach()


@pytest.mark.parametrize("cls", DENSE)
def test_steps_are_the_same_to_the_bit(cls, monkeypatch, restored_classes):
    step = cls.step.__wrapped__ if getattr(cls.step, "hooked", False) else cls.step
    expected = trained(cls)
    cls.step = step  # as it is before the first optimizer of a process
    monkeypatch.setattr(internals, "COMPILER", "never.loaded")
    defer_compiler()
    assert torch.equal(trained(cls), expected)


@pytest.mark.parametrize(
    ("version", "is_patched"),
    [("2.13.1+cpu", True), ("2.9.0", False), ("2.130.0", False), ("3.0.0a0+git1", False)],
)
def test_only_tested_releases_are_patched(version, is_patched, monkeypatch, restored_classes):
    expected = trained(torch.optim.Adam)
    # An earlier test may have patched this process already.
    Optimizer.zero_grad = original = torch._disable_dynamo(inspect.unwrap(Optimizer.zero_grad))
    monkeypatch.setattr(torch, "__version__", version)
    defer_compiler()
    assert (Optimizer.zero_grad is not original) == is_patched
    assert torch.equal(trained(torch.optim.Adam), expected)


def test_the_pinned_release_is_patched():
    pins = (Path(__file__).parents[2] / "constraints.txt").read_text()
    assert re.search(r"\ntorch==(\d+\.\d+)", pins)[1] in internals.DEFERRABLE_RELEASES


PROGRAM = """
import sys
from coterie.machine.dependencies.torch_import import import_torch
import_torch("coterie.launch.processes.agent_process")
import torch
weight = torch.nn.Parameter(torch.ones(1))
for cls in (torch.optim.AdamW, torch.optim.RMSprop, torch.optim.SGD):
    optimizer = cls([weight], lr=0.5)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 9)
    optimizer.zero_grad()
    weight.sum().backward()
    optimizer.step()
    scheduler.step()
    optimizer.load_state_dict(optimizer.state_dict())
from coterie.machine.dependencies.torch_internals import DEFERRABLE_RELEASES
if torch.__version__.startswith(tuple(f"{release}." for release in DEFERRABLE_RELEASES)):
    assert "torch._dynamo" not in sys.modules

graphs, before, optimizer = [], weight.item(), torch.optim.SGD([weight], lr=0.5)
torch.compile(lambda: optimizer.step(), backend=lambda graph, _: graphs.append(graph) or graph)()
assert graphs and weight.item() == before - 0.5
"""


@pytest.mark.slow
@pytest.mark.processes
@needs_compiler
def test_an_agent_loads_the_compiler_only_for_who_compiles():
    subprocess.run([sys.executable, "-c", PROGRAM], check=True)


def test_no_other_module_uses_a_private_name_of_torch():
    private = re.compile(
        r"\btorch[\w.]*\._[a-zA-Z]|from torch\S* import .*\b_[a-zA-Z]|\b_BatchNorm|\b_orig_mod"
        r"|[.\"]_saved_(self|other|dim|reduction)|"
        r"(?<!self)\._(buffers|parameters|modules|(?<!logger\._)version)\b"
    )
    own = Path(internals.__file__)
    users = [p for p in own.parents[1].rglob("*.py") if private.search(p.read_text("utf-8"))]
    assert set(users) <= {own, own.parents[1] / "tasks/building/allowed_calls.py"}  # no import


def test_batch_norm_is_the_base_of_all_batch_norm_layers():
    kinds = (nn.BatchNorm1d, nn.BatchNorm2d, nn.BatchNorm3d, nn.SyncBatchNorm)
    assert [issubclass(kind, internals.BatchNorm) for kind in kinds] == [True] * 4
    assert not issubclass(nn.InstanceNorm1d, internals.BatchNorm)


def test_foreach_functions_change_every_tensor():
    tensors = [torch.zeros(4), torch.zeros(1)]
    internals.foreach_copy_(tensors, [torch.ones(4), torch.ones(1)])
    internals.foreach_mul_(tensors, 4.0)
    internals.foreach_lerp_(tensors, [torch.zeros(4), torch.zeros(1)], 0.25)
    norms = internals.foreach_norm(tensors, 2, torch.float64)
    assert [(norm.item(), norm.dtype) for norm in norms] == [(6, torch.float64), (3, torch.float64)]


def test_a_copy_is_right_although_cuda_gives_all_targets_the_type_of_the_first(monkeypatch):
    calls = []

    def copy_as_in_release_2_10(targets, sources):
        calls.append(len(targets))
        for target, source in zip(targets, sources, strict=True):
            target.view(targets[0].dtype).copy_(source)

    monkeypatch.setattr(internals, "_foreach_copy_", copy_as_in_release_2_10)
    targets = [torch.zeros(2, dtype=dtype) for dtype in (torch.half, torch.bfloat16, torch.half)]
    internals.foreach_copy_(targets, torch.arange(6.0).split(2))
    assert [each.tolist() for each in targets] == [[0, 1], [2, 3], [4, 5]]
    assert calls == [2, 1]


def test_tree_functions_walk_nested_containers():
    tree = {"a": [1, (2,)], "b": 3}
    assert internals.tree_leaves(tree) == [1, 2, 3]
    assert internals.tree_map(str, tree) == {"a": ["1", ("2",)], "b": "3"}
    assert internals.tree_unflatten(*internals.tree_flatten(tree)) == tree


def test_a_scaler_unscales_for_the_mixin_even_if_the_optimizer_is_fused():
    seen = []

    class Recording(torch.optim.SGD):
        def step(self):
            seen.append(self.param_groups[0]["params"][0].grad.item())

    class Unscaled(internals.NeedsUnscaledGradients):  # forwards like OptimizerProxy
        def __init__(self, inner):
            self.inner = inner

        def __getattr__(self, name):
            return getattr(self.inner, name)

    for wrap in (lambda optimizer: optimizer, Unscaled):
        weight, scaler = nn.Parameter(torch.ones(1)), torch.amp.GradScaler("cpu", init_scale=8.0)
        scaler.scale(weight.sum()).backward()
        scaler.step(wrap(Recording([weight], fused=True)))
    assert seen == [8.0, 1.0]


@needs_compiler
def test_a_compiled_module_is_unwrapped():
    module = nn.Linear(1, 1)
    compiled = torch.compile(module, backend="eager")
    assert internals.uncompiled(compiled) is internals.uncompiled(module) is module
    assert internals.COMPILED_PREFIX + "weight" in compiled.state_dict()


def test_a_view_knows_its_base_and_counts_writes_to_it():
    whole = torch.zeros(3)
    assert internals.view_base(whole[1:]) is internals.view_base(whole) is whole
    before = internals.write_count(whole)
    whole[1:].add_(1)
    assert internals.write_count(whole) > before


@pytest.mark.parametrize("register", ["register_hook", "register_post_accumulate_grad_hook"])
def test_gradient_hooks_are_found(register):
    weight = nn.Parameter(torch.ones(1))
    assert not internals.has_gradient_hooks(weight)
    getattr(weight, register)(print)
    assert internals.has_gradient_hooks(weight)


def test_autograd_nodes_show_what_they_saved():
    values, saved_by = torch.ones(2, 3, requires_grad=True), internals.saved_by
    assert saved_by(values.sum(1).grad_fn, "dim") == (1,)
    assert saved_by(values.sum(1).grad_fn, "self_sym_sizes") == (2, 3)
    assert saved_by((values * torch.tensor(5.0)).grad_fn, "other") == 5
    loss = nn.functional.mse_loss(values, torch.zeros(2, 3), reduction="sum")
    assert saved_by(loss.grad_fn, "reduction") == 2
    assert saved_by(loss.grad_fn, "self").shape == (2, 3)
    assert saved_by(loss.grad_fn, "other", None) is None


def test_memory_is_tracked_without_being_allocated():
    module, mode = internals.fake_copy(nn.Linear(1, 1))
    with mode, internals.memory_tracker() as tracker:
        module(torch.empty(10**12, 1))
    assert tracker.get_tracker_snapshot("peak")[torch.device("cpu")]["Total"] >= 8 * 10**12


def test_a_failure_without_values_is_raised_but_not_logged(caplog, monkeypatch):
    module, mode = internals.fake_copy(nn.Linear(2, 1, bias=False))
    logger = logging.getLogger(internals.FAKE_TENSORS)
    monkeypatch.setattr(logger, "handlers", [caplog.handler])
    with pytest.raises(RuntimeError), mode:
        module(torch.empty(1, 3))
    assert not caplog.records
    assert not logger.disabled


def test_a_float16_matrix_is_applied_in_float32():
    product = internals.float16_product(torch.tensor([[1.0, 2.0], [0.5, 0.0]]))
    if "fbgemm" in torch.backends.quantized.supported_engines:
        inputs = torch.tensor([[[1 + 2.0**-20, 2.0**20]]])
        assert product(inputs).tolist() == [[[2.0**21 + 1, 0.5 + 2.0**-21]]]


def test_the_4_bit_kernel_of_gpus_takes_these_arguments():
    with torch._subclasses.FakeTensorMode(), torch.device("meta"):
        product = internals.int4_product(torch.empty(16, 96, dtype=torch.uint8), 64)
        inputs, scales = torch.empty(5, 192).bfloat16(), torch.empty(3, 16, 2).bfloat16()
        assert product(inputs, scales).shape == (5, 16)


def test_result_dtypes_show_half_precision() -> None:
    assert result_dtypes(torch.ones(1, requires_grad=True).half().grad_fn) == [torch.float16]
