"""Without a private name of torch or another core library, the result is right or an error."""

import atexit
import functools
import multiprocessing
import sys
import threading
from datetime import timedelta
from types import SimpleNamespace
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn

from coterie.engines.ray import cluster_probe
from coterie.errors import JobError
from coterie.machine.dependencies import torch_internals
from coterie.scripts.ranks.backend.install import CREATION_PARAMETERS
from tests.support.private_names import CORE, GROUP_METHODS, cases, check_hidden, without

c10d = dist.distributed_c10d


@pytest.mark.slow
@pytest.mark.parametrize(("uses", "name"), cases(CORE))
def test_a_hidden_name_gives_the_right_result_or_an_error(uses, name, monkeypatch):
    if uses.library == "ray":
        stand_in_for_ray(monkeypatch)
    check_hidden(uses, name, lambda module: globals()[uses.check](module, monkeypatch))


def batch_norm(module, _):
    kinds = nn.BatchNorm1d, nn.BatchNorm3d, nn.SyncBatchNorm, nn.LazyBatchNorm2d, nn.InstanceNorm1d
    assert [isinstance(kind(2), module.BatchNorm) for kind in kinds] == [True] * 4 + [False]


def foreach(module, _):
    tensors = [torch.zeros(4), torch.zeros(1)]
    module.foreach_copy_(tensors, [torch.ones(4), torch.ones(1)])
    module.foreach_mul_(tensors, 2.0)
    module.foreach_mul_(tensors, torch.tensor(2.0))
    module.foreach_lerp_(tensors, (torch.zeros(4), torch.zeros(1)), 0.25)
    assert [*map(float, module.foreach_norm(tensors))] == [6, 3]
    norms = module.foreach_norm(tensors, 1, torch.float64)
    assert [(norm.item(), norm.dtype) for norm in norms] == [(12, torch.double), (3, torch.double)]


def trees(module, _):
    assert module.tree_leaves({"a": [1, (2,)]}) == [1, 2]


def scaled_step(optimizer):
    scaler = torch.amp.GradScaler("cpu", init_scale=8.0)
    scaler.scale(optimizer.param_groups[0]["params"][0].sum()).backward()
    scaler.step(optimizer)


def scaler(module, _):
    inner, seen = torch.optim.SGD([weight := nn.Parameter(torch.ones(1))], fused=True), []

    class Proxy(module.NeedsUnscaledGradients):
        def __getattr__(self, name):
            return getattr(inner, name)

        def step(self):
            seen.append(weight.grad.item())

    scaled_step(Proxy())
    assert seen == [1.0]


def compiled_module(module, _):
    model = nn.Sequential(nn.Linear(1, 1))
    assert module.uncompiled(torch.compile(model, backend="eager")) is model
    assert module.uncompiled(model) is model


def views(module, _):
    whole = torch.zeros(3)
    assert module.view_base(whole[1:].add_(1)) is whole
    assert module.write_count(whole) == 1


def hooked_weights():
    first, second = nn.Parameter(torch.ones(1)), nn.Parameter(torch.ones(1))
    first.register_hook(print)
    second.register_post_accumulate_grad_hook(print)
    return first, second


def record_hooks(module, _):
    assert all(map(module.has_gradient_hooks, hooked_weights()))


def forward_hooks(module, _):
    layers = nn.ReLU(), nn.ReLU()
    layers[0].register_forward_hook(print)
    layers[1].register_forward_pre_hook(print)
    assert all(map(module.has_forward_hooks, layers))


def module_hooks(module, _):
    layer = nn.ReLU()
    layer.register_full_backward_pre_hook(module_hooks)
    assert module.user_hooks(layer) == [module_hooks]
    assert module_hooks not in module.global_user_hooks()


def script_hooks(module, _):
    assert all(map(module.has_tensor_hooks, hooked_weights()))


def autograd_nodes(module, _):
    node = torch.ones(2, 3, requires_grad=True).sum(1).grad_fn
    assert module.saved_by(node, "dim", ()) == (1,)
    assert module.result_dtypes(node) == [torch.float32]
    # Callers ask for these with a default, which is right only while other nodes have them.
    names = "reduction total_weight weight pos_weight self input indices mat1 target"
    assert {module.saved_by(node, name, None) for name in names.split()} == {None}
    assert module.saved_by(node, "self_sym_sizes", ()) == (2, 3)


def fake_tensors(module, _):
    model, mode = module.fake_copy(nn.Linear(1, 1))
    with mode, module.memory_tracker():
        assert model(torch.empty(10**12, 1)).shape == (10**12, 1)


def optimizers(module, monkeypatch):
    monkeypatch.setattr(module, "setattr", monkeypatch.setattr, raising=False)
    module.COMPILER = "never.loaded"
    module.defer_compiler()
    optimizer = torch.optim.SGD([weight := nn.Parameter(torch.ones(1))], lr=0.25)
    for _ in range(2):
        optimizer.zero_grad()
        weight.sum().backward()
        optimizer.step()
    assert weight.item() == 0.5


def float16(module, _):
    product = module.float16_product(torch.tensor([[1.0, 2.0]]))
    assert product is None or product(torch.ones(1, 2)).item() == 3  # None selects float32.


def int4(module, _):
    with torch._subclasses.FakeTensorMode(), torch.device("meta"):
        product = module.int4_product(torch.empty(16, 96, dtype=torch.uint8), 64)
        inputs, scales = torch.empty(5, 192).bfloat16(), torch.empty(3, 16, 2).bfloat16()
        assert product(inputs, scales).shape == (5, 16)


def rendezvous(module, monkeypatch):
    with mock.patch.dict(sys.modules["torch.distributed.rendezvous"]._rendezvous_handlers):
        module.replace_rendezvous(lambda url, **_: url)
        assert dist.rendezvous("env://") == "env://"
    monkeypatch.setattr(module, "setattr", monkeypatch.setattr, raising=False)
    module.wrap_group_creation(lambda create: print, CREATION_PARAMETERS)
    assert c10d._new_process_group_helper is print
    monkeypatch.setattr(c10d, "_get_default_store", lambda: "store")
    assert module.default_store() == "store"


def test_a_missing_parameter_of_group_creation_is_reported():
    with pytest.raises(JobError, match=r"`_new_process_group_helper\(options\)`, which torch"):
        torch_internals.wrap_group_creation(pytest.fail, ["store", "options"])


def gloo(module, monkeypatch):
    monkeypatch.setattr(c10d, "ProcessGroupGloo", c10d.ProcessGroupGloo)
    module.bind_gloo("127.0.0.1")
    assert c10d.ProcessGroupGloo(dist.PrefixStore("", dist.HashStore()), 0, 1, timedelta(1)).size()
    module._recent_gloo_groups.clear()


def test_further_arguments_of_a_gloo_group_become_options(monkeypatch):
    monkeypatch.setattr(c10d, "ProcessGroupGloo", c10d.ProcessGroupGloo)
    without("machine.dependencies.torch_internals", "").bind_gloo("127.0.0.1")
    create = functools.partial(c10d.ProcessGroupGloo, dist.HashStore(), 0, 1, timedelta(1))
    assert create(group_name="workers").options.group_name == "workers"
    with pytest.raises(JobError, match="`unknown`, which torch"):
        create(unknown=True)


def backend(module, monkeypatch):
    group = dist.ProcessGroup(0, 1)
    monkeypatch.setitem(c10d._world.pg_map, group, ("other", None))
    monkeypatch.setitem(c10d._world.pg_backend_config, group, "")
    module.declare_backend(group, "gloo", ["cpu"])
    assert (dist.get_backend(group), dist.get_backend_config(group)) == ("gloo", "cpu:gloo")


def test_a_private_method_that_is_not_overridden_raises():
    group, cpu = dist.ProcessGroup(0, 1), torch.device("cpu")
    group._register_backend(cpu, group.BackendType.CUSTOM, None)
    for name in GROUP_METHODS.split():
        arguments = (cpu,) if "coalescing" in name else (torch.ones(1), torch.ones(1))
        with pytest.raises((RuntimeError, AttributeError)):
            getattr(group, name)(*arguments)
    with pytest.raises((RuntimeError, AttributeError)):
        dist.Work()._source_rank()


def join(module, _):
    from torch.distributed.algorithms.join import Joinable

    Joinable.__init__(model := mock.Mock(Joinable))
    assert not module.has_used_join(model)


TRACED = """
class Group:
    def is_traced(self):
        return torch.compiler.is_compiling()
def is_traced():
    return torch.compiler.is_compiling()
def call(first, second):
    return torch.compiler.is_compiling(), first(), second()
"""


def compiler(module, _):
    torch.compiler.reset()
    exec(TRACED, scope := {"torch": torch})  # The compiler remembers each code object.
    module.hide_from_compiler(scope["Group"])
    hidden = scope["Group"]().is_traced, module.never_compiled(scope["is_traced"])
    assert torch.compile(scope["call"], backend="eager")(*hidden) == (True, False, False)


def compiler_of_another_release(module, monkeypatch):
    """Nothing shows whether torch still reads these names, so only tested releases get them."""
    module.DEFERRABLE_RELEASES = ()
    compiler(module, monkeypatch)


def frozen(module, _):
    layer = nn.Linear(2, 2, bias=False)
    layer.weight = module.freeze(torch.eye(2), 16, torch.float32, torch.device("cpu"))
    assert layer.to("cpu")(torch.tensor([1.0, 2.0])).tolist() == [1, 2]
    assert layer.weight.stored_bytes == 8


def allowed_calls(module, _):
    """The refusal of a call names its module in torch, and nothing else is allowed instead."""
    known = module._KnownModules(".", (), ["torch.nn"])
    assert known.refused_in("torch.nn.functional:gelu") in ("", "torch._C._nn")
    assert known.refused_in("torch.nn.functional:torch.load") == "torch"


def digest(module, _):
    """Agents whose digests differ repeat an evaluation, so only equal ones could do harm."""
    model = nn.Linear(1, 1)
    model._original_object_hash, before = 1, module.model_digest(model)
    model.bias.data += 1
    assert module.model_digest(model) != before


def interpreter(module, _):
    module.sys = SimpleNamespace(platform="win32", executable="venv", _base_executable="real")
    command, options = module._for_windows(["venv"], False, {"env": {"A": "1"}})
    started = command[0], options["env"].get("__PYVENV_LAUNCHER__")
    assert started in (("real", "venv"), ("venv", None))


def start_method(module, _):
    default = multiprocessing.context.DefaultContext(multiprocessing.get_context("spawn"))
    module.multiprocessing = default
    module.fork_by_default()
    assert default.get_start_method(allow_none=True) is None  # The user can still choose.
    assert default.get_start_method() in ("fork", "spawn")


def process_exit(module, monkeypatch):
    steps = []
    module.os = SimpleNamespace(_exit=lambda code: steps.append("os") or sys.exit(code))
    module.threading = mock.Mock(threading, **{"enumerate.return_value": [mock.Mock(daemon=True)]})
    module.atexit, module.flush_open_files = mock.Mock(atexit), mock.Mock()
    with pytest.raises(SystemExit, match="3"):
        module.exit_process(SystemExit(3))
    # Python's shutdown may be skipped only after its steps have been taken.
    assert module.threading._shutdown.called == module.atexit._run_exitfuncs.called == bool(steps)


def environments(module, _):
    closed = []
    gymnasium = pytest.importorskip("gymnasium")
    environment = gymnasium.make("CartPole-v1")
    environment.close = lambda: closed.append(True)
    module.SingleEnvironments(lambda: environment, 1, seed=0)
    assert closed


def schemas(module, _):
    assert "io.k8s.api.batch.v1.Job" in module._types(module.major_minor(module.all_versions()[0]))


def stand_in_for_ray(monkeypatch):
    for name in (
        "",
        ".exceptions",
        ".util",
        ".util.placement_group",
        ".util.scheduling_strategies",
    ):
        monkeypatch.setitem(sys.modules, f"ray{name}", mock.Mock(__version__="2.55", __path__=[]))
    sys.modules["ray.exceptions"].AuthenticationError = PermissionError
    client = SimpleNamespace(internal_kv_get=lambda *_, **__: b"")
    monkeypatch.setitem(sys.modules, "ray._raylet", SimpleNamespace(GcsClient=lambda **_: client))
    node = SimpleNamespace(Node=SimpleNamespace(start_api_server=pytest.fail))
    monkeypatch.setitem(sys.modules, "ray._private.node", node)


def ray_start(module, monkeypatch):
    def init(**options):
        sys.modules["ray._private.node"].Node.start_api_server()
        return SimpleNamespace(address_info={"gcs_address": "head"})

    monkeypatch.setattr("os.umask", lambda mask: 0)
    sys.modules["ray"].init = init
    assert module.connect("local") == "head"


def ray_access(module, monkeypatch):
    """Pass the probe's output and exit code to the function that reads them."""
    module.print = (lines := []).append
    probe = SimpleNamespace(returncode=module.main("check", "head"))
    monkeypatch.setattr(cluster_probe, "read_to_end", lambda *_: (str(*lines), ""))
    assert cluster_probe._read_reply(probe) == "accepted"
