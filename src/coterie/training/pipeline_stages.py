"""Cuts a model into stages that run one after another, each on its own machine.

torch.fx traces the forward pass only as deep as the cuts are. A module without a cut stays one
opaque call, so that it may branch on its data, and a stage works for any batch size.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, fx, nn

from coterie.config.support import unsupported
from coterie.errors import JobError
from coterie.machine.torch_device import fork_random_state
from coterie.tasks.base import IndexedTask, StagedTask
from coterie.tasks.samples import device_of, to_device

MAX_PROPOSED_CUTS = 12  # in an error message


@dataclass(frozen=True, eq=False)
class Stage:
    """One stage: a module that is called with what the stage before it returned.

    `parameter_names` are its trainable parameters, as the model names them. Parameters and buffers
    are the model's own, not copies. All stages but the last return a tuple of tensors.
    """

    module: nn.Module
    parameter_names: tuple[str, ...]
    buffer_names: tuple[str, ...]


def split_model(model: nn.Module, cuts: Sequence[str], example: Any) -> tuple[Stage, ...]:
    """The len(cuts) + 1 stages of a model; each cut names the module that begins a later stage.

    `example` is a micro-batch of inputs, to test the stages with. Raises JobError for cuts that are
    missing or out of order, for a stage without trainable parameters, for a parameter that two
    stages share, and for anything but tensors between stages. Stages as in GPipe (Huang et al.
    2019): batch normalisation sees one micro-batch at a time.

    >>> model = nn.Sequential(nn.Linear(4, 3), nn.ReLU(), nn.Linear(3, 2))
    >>> [stage.parameter_names for stage in split_model(model, ["2"], torch.ones(1, 4))]
    [('0.weight', '0.bias'), ('2.weight', '2.bias')]
    """
    stages = tuple(_make_stage(model, module) for module in _stage_modules(model, cuts))
    _check_owners(model, cuts, stages)
    _check_stages(stages, to_device(example, device_of(model)))
    return stages


def split_task_model(task: IndexedTask, model: nn.Module, cuts: Sequence[str]) -> tuple[Stage, ...]:
    """The stages of a task's model; JobError also for batches that have no inputs apart."""
    data = task.fetch([0]).data
    if isinstance(data, tuple | list) and len(data) == 2:
        return split_model(model, cuts, data[0])
    raise JobError(unsupported("pipeline/batch", f"found {type(data).__name__}"))


def criterion_on(device: torch.device, task: IndexedTask) -> Callable[[Any, Any], Tensor]:
    """A task's loss of outputs and targets on a device; JobError if it needs more than these."""
    if not isinstance(task, StagedTask):
        raise JobError(unsupported("pipeline/loss", type(task).__name__))
    criterion = task.criterion
    return criterion.to(device) if isinstance(criterion, nn.Module) else criterion


def _stage_modules(model: nn.Module, cuts: Sequence[str]) -> list[nn.Module]:
    if not cuts:
        return [model]
    graph = _trace_model(model, cuts)
    parts = _stage_graphs(graph, _stage_by_node(graph, model, cuts), len(cuts) + 1)
    return [fx.GraphModule(model, part) for part in parts]


class _SingleInputModel(nn.Module):
    """The model called with one argument, even if its forward takes others."""

    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self.model = model

    def forward(self, inputs: Any) -> Any:
        return self.model(inputs)


MODEL_PREFIX = "model."  # of names inside _SingleInputModel


class _Tracer(fx.Tracer):
    """Traces a module only if there is a cut inside."""

    def __init__(self, cuts: Sequence[str]) -> None:
        super().__init__()
        self._cuts = [MODEL_PREFIX + cut for cut in cuts]

    def is_leaf_module(self, module: nn.Module, name: str) -> bool:
        return not any(cut.startswith(f"{name}.") for cut in self._cuts)


def _trace_model(model: nn.Module, cuts: Sequence[str]) -> fx.Graph:
    modules_by_name = dict(model.named_modules())
    if len(set(cuts)) < len(cuts):
        raise JobError(f"expected different cuts, found {', '.join(cuts)}; {_propose_cuts(model)}")
    for cut in cuts:
        if not cut or cut not in modules_by_name:
            raise JobError(
                f"expected cuts at modules of the model, found {cut!r}; {_propose_cuts(model)}"
            )
    try:
        return _Tracer(cuts).trace(_SingleInputModel(model))
    except Exception as error:  # of the user's forward pass, which is traced without data
        raise JobError(
            f"expected a forward pass that can be traced down to the cuts {', '.join(cuts)}, "
            f"found: {_first_line(error)}; cut an nn.Sequential, or move branches into a submodule"
        ) from error


def _stage_by_node(graph: fx.Graph, model: nn.Module, cuts: Sequence[str]) -> dict[fx.Node, int]:
    """The stage in which each operation runs."""
    calls = [_without_prefix(node.target) for node in graph.nodes if node.op == "call_module"]
    for cut in cuts:
        if (num_calls := calls.count(cut)) != 1:
            found = f"called {num_calls} times" if num_calls else "not called, or holds a cut"
            raise JobError(
                f"expected a cut at a module that runs once as a whole, found {cut!r}, which is "
                f"{found}; {_propose_cuts(model)}"
            )
    if list(cuts) != (ordered := sorted(cuts, key=calls.index)):
        raise JobError(
            f"expected cuts in the order in which they run, found {', '.join(cuts)}; "
            f"write {', '.join(ordered)}"
        )
    stage_by_node, stage = {}, 0
    for node in graph.nodes:
        stage += node.op == "call_module" and _without_prefix(node.target) in cuts
        stage_by_node[node] = stage
    return stage_by_node


def _stage_graphs(
    graph: fx.Graph, stage_by_node: dict[fx.Node, int], num_stages: int
) -> list[fx.Graph]:
    """A graph for each stage; it passes on values that later stages need."""
    last_use = {
        node: max((stage_by_node[user] for user in node.users), default=-1) for node in graph.nodes
    }
    stage_graphs = []
    for stage in range(num_stages):
        stage_graph = fx.Graph()
        copies = {
            n: stage_graph.placeholder(n.name)
            for n in stage_by_node
            if stage_by_node[n] < stage <= last_use[n]
        }
        for node in (n for n in stage_by_node if stage_by_node[n] == stage and n.op != "output"):
            copies[node] = stage_graph.node_copy(node, copies.__getitem__)
            if node.op in ("call_module", "get_attr"):
                copies[node].target = _without_prefix(node.target)
        if stage == num_stages - 1:
            stage_graph.output(fx.node.map_arg(graph.output_node().args[0], copies.__getitem__))
        else:
            stage_graph.output(
                tuple(copies[n] for n in stage_by_node if stage_by_node[n] <= stage < last_use[n])
            )
        stage_graphs.append(stage_graph)
    return stage_graphs


def _make_stage(model: nn.Module, module: nn.Module) -> Stage:
    own_ids = {id(value) for value in (*module.parameters(), *module.buffers())}
    return Stage(
        module,
        tuple(n for n, p in model.named_parameters() if p.requires_grad and id(p) in own_ids),
        tuple(name for name, buffer in model.named_buffers() if id(buffer) in own_ids),
    )


def _check_owners(model: nn.Module, cuts: Sequence[str], stages: Sequence[Stage]) -> None:
    stage_of: dict[str, int] = {}
    for index, stage in enumerate(stages):
        if not stage.parameter_names:
            raise JobError(
                f"expected every stage of cuts {', '.join(cuts)} to learn, found no trainable "
                f"parameter in stage {index + 1} of {len(stages)}; {_propose_cuts(model)}"
            )
        for name in stage.parameter_names:
            if name in stage_of:
                raise JobError(
                    f"expected each parameter in one stage, found {name} shared by stages "
                    f"{stage_of[name] + 1} and {index + 1}; cut so that one stage has all its uses"
                )
            stage_of[name] = index


def _check_stages(stages: Sequence[Stage], example: Any) -> None:
    """Run copies of the stages, so that buffers and random state stay as they are."""
    values: Any = (example,)
    with fork_random_state(), torch.no_grad():
        for index, stage in enumerate(stages):
            try:
                values = (module := copy.deepcopy(stage.module))(*values)
            except Exception as error:
                raise JobError(
                    f"expected stage {index + 1} of {len(stages)} to run on the first micro-batch, "
                    f"found: {_first_line(error)}; correct the model or the cuts"
                ) from error
            module.to("meta")  # a graph refers to itself, and would hold its weights for long
            if index == len(stages) - 1:
                return
            for value in values:
                if not isinstance(value, Tensor):
                    raise JobError(
                        f"expected tensors between stages {index + 1} and {index + 2}, found a "
                        f"{type(value).__name__}; cut where only tensors are passed on"
                    )


def _propose_cuts(model: nn.Module) -> str:
    """Advice: modules with trainable parameters, and with others before them."""
    first_id = next((id(p) for p in model.parameters() if p.requires_grad), None)
    names = []
    for name, module in model.named_modules():
        parameter_ids = {id(p) for p in module.parameters() if p.requires_grad}
        if name and parameter_ids and first_id not in parameter_ids:
            names.append(name)
    if not names:
        return "this model has no place to cut"
    ellipsis = ", ..." if len(names) > MAX_PROPOSED_CUTS else ""
    return f"cut at some of {', '.join(names[:MAX_PROPOSED_CUTS])}{ellipsis}"


def _without_prefix(target: Any) -> str:
    return str(target).removeprefix(MODEL_PREFIX)


def _first_line(error: Exception) -> str:
    return f"{type(error).__name__}: {(str(error).splitlines() or [''])[0]:.160}"
