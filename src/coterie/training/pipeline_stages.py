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
from coterie.machine.compute.torch_device import fork_random_state
from coterie.machine.dependencies.torch_modules import device_of
from coterie.tasks.base import IndexedTask, StagedTask
from coterie.tasks.datasets.samples import to_device
from coterie.tasks.mixed_precision import asks_for_16_bits

MAX_PROPOSED_CUTS = 12  # in an error message


@dataclass(frozen=True, eq=False)
class Stage:
    """One stage of a pipeline: a module that receives the outputs of the previous stage.

    Its parameters and buffers are the model's own, under the model's names. All stages except the
    last return a tuple of tensors.
    """

    module: nn.Module
    parameter_names: tuple[str, ...]


def split_model(model: nn.Module, cuts: Sequence[str], example: Any) -> tuple[Stage, ...]:
    """Split a model into `len(cuts) + 1` stages, each cut naming the first module of a stage.

    `example` is a micro-batch of inputs on which the stages are tested. As in GPipe (Huang et al.
    2019), batch normalisation sees one micro-batch at a time.

    Raises:
        JobError: If a cut is unknown or out of order, a stage has no trainable parameter, two
            stages share a parameter, or anything other than tensors passes between stages.

    >>> model = nn.Sequential(nn.Linear(4, 3), nn.ReLU(), nn.Linear(3, 2))
    >>> [stage.parameter_names for stage in split_model(model, ["2"], torch.ones(1, 4))]
    [('0.weight', '0.bias'), ('2.weight', '2.bias')]
    """
    stages = tuple(_make_stage(model, module) for module in _stage_modules(model, cuts))
    _check_owners(model, cuts, stages)
    _check_stages(stages, to_device(example, device_of(model)))
    return stages


def split_task_model(task: IndexedTask, model: nn.Module, cuts: Sequence[str]) -> tuple[Stage, ...]:
    """Split a task's model into stages. Its batches must be pairs of inputs and targets."""
    data = task.fetch([0, 0]).data  # BatchNorm refuses a single sample.
    if isinstance(data, tuple | list) and len(data) == 2:
        return split_model(model, cuts, data[0])
    raise JobError(unsupported("pipeline/batch", f"found {type(data).__name__}"))


def criterion_on(device: torch.device, task: IndexedTask) -> Callable[[Any, Any], Tensor]:
    """Return a task's loss function on a device. It must need only outputs and targets."""
    if not isinstance(task, StagedTask):
        raise JobError(unsupported("pipeline/loss", type(task).__name__))
    if asks_for_16_bits(task):
        raise JobError(unsupported("pipeline/precision"))
    criterion = task.criterion
    return criterion.to(device) if isinstance(criterion, nn.Module) else criterion


def _stage_modules(model: nn.Module, cuts: Sequence[str]) -> list[nn.Module]:
    if not cuts:
        return [model]
    graph = _trace_model(model, cuts)
    parts = _stage_graphs(graph, _stage_by_node(graph, model, cuts), len(cuts) + 1)
    return [fx.GraphModule(model, part) for part in parts]


class _SingleInputModel(nn.Module):
    """A wrapper that calls the model with one argument, even if its `forward` takes more."""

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
        raise JobError(f"The cuts {', '.join(cuts)} contain a duplicate. {_propose_cuts(model)}")
    for cut in cuts:
        if not cut or cut not in modules_by_name:
            raise JobError(f"The model has no module {cut!r} to cut at. {_propose_cuts(model)}")
    try:
        return _Tracer(cuts).trace(_SingleInputModel(model))
    except Exception as error:  # raised by the user's forward pass, traced without data
        raise JobError(
            f"The forward pass cannot be traced down to the cuts {', '.join(cuts)}: "
            f"{_first_line(error)}. Cut an nn.Sequential, or move the branches into a submodule."
        ) from error


def _stage_by_node(graph: fx.Graph, model: nn.Module, cuts: Sequence[str]) -> dict[fx.Node, int]:
    """Return the stage in which each operation runs."""
    calls = [_without_prefix(node.target) for node in graph.nodes if node.op == "call_module"]
    for cut in cuts:
        if (num_calls := calls.count(cut)) != 1:
            found = (
                f"called {num_calls} times" if num_calls else "not called or contains another cut"
            )
            raise JobError(
                f"A cut must be at a module that runs exactly once, but {cut!r} is {found}. "
                f"{_propose_cuts(model)}"
            )
    if list(cuts) != (ordered := sorted(cuts, key=calls.index)):
        raise JobError(
            f"The cuts {', '.join(cuts)} are not in the order in which they run. Write "
            f"{', '.join(ordered)}."
        )
    stage_by_node = {}
    stage = 0
    for node in graph.nodes:
        stage += node.op == "call_module" and _without_prefix(node.target) in cuts
        stage_by_node[node] = stage
    return stage_by_node


def _stage_graphs(
    graph: fx.Graph, stage_by_node: dict[fx.Node, int], num_stages: int
) -> list[fx.Graph]:
    """Build a graph for each stage, which passes on the values that later stages need."""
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
    own_ids = {id(parameter) for parameter in module.parameters()}
    names = (n for n, p in model.named_parameters() if p.requires_grad and id(p) in own_ids)
    return Stage(module, tuple(names))


def _check_owners(model: nn.Module, cuts: Sequence[str], stages: Sequence[Stage]) -> None:
    stage_of: dict[str, int] = {}
    for index, stage in enumerate(stages):
        if not stage.parameter_names:
            raise JobError(
                f"With the cuts {', '.join(cuts)}, stage {index + 1} of {len(stages)} has no "
                f"trainable parameter. {_propose_cuts(model)}"
            )
        for name in stage.parameter_names:
            if name in stage_of:
                raise JobError(
                    f"The parameter {name} is shared by stages {stage_of[name] + 1} and "
                    f"{index + 1}. Cut the model so that one stage contains all its uses."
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
                    f"Stage {index + 1} of {len(stages)} failed on the first micro-batch: "
                    f"{_first_line(error)}. Fix the model or the cuts."
                ) from error
            module.to("meta")  # its reference cycles would keep the weights alive
            if index == len(stages) - 1:
                return
            for value in values:
                if not isinstance(value, Tensor):
                    raise JobError(
                        f"Stage {index + 1} passes a {type(value).__name__} to stage {index + 2}. "
                        "Cut the model where only tensors are passed on."
                    )


def _propose_cuts(model: nn.Module) -> str:
    """Return a sentence that lists the modules at which the model can be cut."""
    first_id = next((id(p) for p in model.parameters() if p.requires_grad), None)
    names = []
    for name, module in model.named_modules():
        parameter_ids = {id(p) for p in module.parameters() if p.requires_grad}
        if name and parameter_ids and first_id not in parameter_ids:
            names.append(name)
    if not names:
        return "This model has no place to cut."
    ellipsis = ", ..." if len(names) > MAX_PROPOSED_CUTS else ""
    return f"Possible cuts: {', '.join(names[:MAX_PROPOSED_CUTS])}{ellipsis}"


def _without_prefix(target: Any) -> str:
    return str(target).removeprefix(MODEL_PREFIX)


def _first_line(error: Exception) -> str:
    return f"{type(error).__name__}: {(str(error).splitlines() or [''])[0]:.160}"
