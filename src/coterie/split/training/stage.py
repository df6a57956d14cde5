"""The service with which an agent trains its shard of a split model."""

from __future__ import annotations

import functools
import gc
import time
from collections.abc import Callable, Mapping
from contextlib import nullcontext
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from coterie.cluster.transport.data.stage_passes import StagePasses
from coterie.cluster.workers.wire import Message
from coterie.cluster.workers.worker import StageContext, command, side_command
from coterie.config.job import parse_job
from coterie.errors import Aborted
from coterie.machine.compute.memory_limit import release_freed_memory, releasing_above
from coterie.machine.dependencies.libraries import loaded_libraries
from coterie.model_split import Shard
from coterie.split.shards.objective import ObjectiveShard
from coterie.split.shards.own_model import OwnShard
from coterie.split.training.codecs import decode, encode, gradient_codec
from coterie.split.training.state import GRADIENT, WEIGHT, packed, unpacked
from coterie.split.training.task import TrainedShard, optimizer_factory, split_task_type
from coterie.training.checksums import digest_of
from coterie.training.optimizer_8bit import load_kernels
from coterie.training.optimizer_choice import with_optimizer_bits
from coterie.training.shard_optimizer import set_hyperparameters, whole_optimizer
from coterie.training.sketches import describe_platform, sketch_of
from coterie.types import Layout

Command = Callable[["TrainingStage", Message], Message | None]


def _of_current_plan(method: Command) -> Command:
    """Declare a command that is refused if it was sent before the model was split again."""

    @functools.wraps(method)
    def checked(stage: TrainingStage, request: Message) -> Message:
        if request.values["version"] != stage.version:
            raise Aborted("the command belongs to an earlier split")
        began_s = time.perf_counter()
        releasing = releasing_above(stage.target_bytes, torch.get_num_threads())
        with releasing if stage.target_bytes else nullcontext():
            response = method(stage, request) or Message()
        response.values["compute_s"] = (time.perf_counter() - began_s) / stage.duty_fraction
        return response

    return command(checked)


@dataclass
class _Held:
    """A shard and everything that refers to its memory."""

    description: Mapping[str, Any]
    shard: TrainedShard
    parameters: Mapping[str, nn.Parameter]
    optimizer: Optimizer
    recomputes: bool
    passes: StagePasses = field(default_factory=StagePasses)
    snapshot: dict[tuple[str, str], Tensor] = field(default_factory=dict)  # by parameter and key
    is_snapshot_copied: bool = False


class TrainingStage:
    """Runs the passes and optimizer steps of one shard, in the order that the coordinator sets."""

    _held: _Held

    def __init__(self, context: StageContext) -> None:
        self._context = context
        self._job = parse_job({**context.offer["run"], "root": str(context.root)})
        self._task_type = split_task_type(self._job)
        self._task_type.import_libraries(self._job)
        self.version: int | None = None
        self.target_bytes = 0  # of resident memory, if the shard is on the CPU
        self._keeps_freed_memory = False
        self.duty_fraction = context.duty.fraction  # A throttled agent rests after each command.

    @command
    def load(self, request: Message) -> Message:
        """Build a shard and its optimizer. The old shard is reused if it will be restored."""
        values = request.values
        description = request.values["description"]
        is_same = self.version is not None and self._held.description == description
        shard = self._held.shard if is_same and values["will_restore"] else None
        self.unload(request)
        if values["optimizer_bits"] == 8:  # The first plan may have chosen them.
            load_kernels()
            self._job = with_optimizer_bits(self._job, 8)
        if shard is None:
            place = Shard(**description["shard"])
            bits = description["bits"]
            shard = self._task_type.build_shard(
                self._job, description["model"], place, bits, self._context.device
            )
        parameters = shard.trained_parameters()
        for parameter in parameters.values():
            parameter.grad = None
        layout = Layout(tuple(values["names"]), tuple(map(tuple, values["shapes"])))
        assert parameters.keys() <= set(layout.names)
        optimizer = whole_optimizer(optimizer_factory(self._job), layout, parameters)
        self._held = _Held(description, shard, parameters, optimizer, values["recomputes"])
        self.version = values["version"]
        self.target_bytes = values["target_bytes"] if self._context.device == "cpu" else 0
        # Reusing freed memory is faster, but the stage can then exceed its predicted peak.
        self._keeps_freed_memory = bool(self.target_bytes) and values["has_spare_memory"]
        release_freed_memory()
        platform = describe_platform(torch.device(self._context.device))
        return Message({"platform": platform, "libraries": loaded_libraries()})

    @command
    def unload(self, request: Message) -> None:
        """Free the shard's memory."""
        if self.version is not None:
            self.version = None
            del self._held
            gc.collect()
            release_freed_memory()

    # -- passes -----------------------------------------------------------------------------------

    @_of_current_plan
    def embed(self, request: Message) -> Message:
        """Return the input of the first block."""
        with torch.no_grad():
            return Message(tensors=self._encode(self._embed(request), request))

    @_of_current_plan
    def embed_backward(self, request: Message) -> None:
        """Accumulate the gradients of the embeddings, whose forward pass is cheap to repeat."""
        if "hidden" not in request.tensors:  # No later layer depends on them.
            return
        self._held.passes.forward(-1, lambda: self._embed(request))
        self._held.passes.backward(-1, [decode(request.tensors, self._context.device)])

    @_of_current_plan
    def forward(self, request: Message) -> Message:
        """Run the blocks on a micro-batch, and keep what its backward pass needs."""
        hidden = self._forward(request, functools.partial(self._run_blocks, request))
        values = {"needs_gradient": hidden.requires_grad}
        return Message(values, self._encode(hidden, request))

    @_of_current_plan
    def backward(self, request: Message) -> Message:
        """Accumulate the gradients of a micro-batch, and return that of its input."""
        if "hidden" not in request.tensors:  # Neither this stage nor an earlier one is trained.
            return Message()
        gradient = decode(request.tensors, self._context.device)
        return Message(tensors=self._backward(request, [gradient]))

    @_of_current_plan
    def loss(self, request: Message) -> Message:
        """Run both passes of the last stage. The loss is divided by the whole step's weight."""

        def compute(hidden: Tensor | None = None) -> Tensor:
            hidden = self._run_blocks(request, self._embed(request) if hidden is None else hidden)
            targets = request.tensors["label_positions"], request.tensors["labels"]
            inputs = {name: request.tensors[name] for name in request.values.get("loss_inputs", ())}
            summed = self._held.shard.summed_loss(hidden, *targets, **inputs)
            return summed / float(request.values["divisor"])

        loss = self._forward(request, compute)
        gradient = self._backward(request, None) if loss.requires_grad else {}
        return Message({"loss": float(loss.detach())}, gradient)

    @_of_current_plan
    def predict(self, request: Message) -> Message:
        """Run the last stage of a user's own model, and return its outputs."""
        shard = self._held.shard
        assert isinstance(shard, OwnShard)
        with torch.no_grad():
            hidden = self._run_blocks(request, decode(request.tensors, self._context.device))
            outputs = shard.outputs(hidden, request.tensors["positions"])
        return Message(tensors={"outputs": outputs.cpu()})

    @_of_current_plan
    @torch.no_grad()
    def score(self, request: Message) -> Message:
        """Run the last stage, and return the log-probabilities of the labels or the top tokens."""
        shard = self._held.shard
        values = request.values
        tensors = request.tensors
        assert isinstance(shard, ObjectiveShard)
        has_input = "hidden" in tensors
        hidden = decode(tensors, self._context.device) if has_input else self._embed(request)
        scored = self._run_blocks(request, hidden), tensors["label_positions"]
        if "num_top" not in values:
            return Message(tensors={"logprobs": shard.logprobs(*scored, tensors["labels"]).cpu()})
        logprobs_LK, tokens_LK = shard.top_logprobs(*scored, values["num_top"], values["limit"])
        return Message(tensors={"logprobs": logprobs_LK.cpu(), "tokens": tokens_LK.cpu()})

    def _forward(self, request: Message, compute: Callable[..., Tensor]) -> Tensor:
        values = request.values
        received = []
        if "hidden" in request.tensors:
            hidden = decode(request.tensors, self._context.device)
            received.append(hidden.requires_grad_(values["needs_gradient"]))
        with torch.set_grad_enabled(values["trains"]):
            (output,) = self._held.passes.forward(values["number"], compute, received)
        if not output.requires_grad:  # No gradient will come back for it.
            self._held.passes.backward(values["number"])
        return output

    def _backward(self, request: Message, gradients: list[Tensor] | None) -> dict[str, Tensor]:
        found = self._held.passes.backward(request.values["number"], gradients)
        return encode(found[0], gradient_codec(request.values["codec"])) if found else {}

    def _encode(self, hidden: Tensor, request: Message) -> dict[str, Tensor]:
        return encode(hidden, request.values["codec"], self._held.shard.num_exact_channels)

    def _embed(self, request: Message) -> Tensor:
        tensors = request.tensors
        seed = request.values["seed"]
        return self._in_mode(request).embed(tensors["inputs"], tensors["positions"], seed=seed)

    def _run_blocks(self, request: Message, hidden: Tensor) -> Tensor:
        return self._in_mode(request).run_blocks(
            hidden,
            request.tensors["positions"],
            recomputes=self._held.recomputes and request.values["trains"],
            seed=request.values["seed"],
            **request.values["arguments"],
        )

    def _in_mode(self, request: Message) -> TrainedShard:
        if isinstance(self._held.shard, ObjectiveShard):
            self._held.shard.use_adapter(request.values.get("uses_adapter", True))
        elif self._held.shard.model.training != request.values["trains"]:
            self._held.shard.model.train(request.values["trains"])
        return self._held.shard

    # -- the optimizer ----------------------------------------------------------------------------

    @_of_current_plan
    def gradient_norm(self, request: Message) -> Message:
        """Return the norm of this shard's gradient."""
        return Message({"norm": float(nn.utils.get_total_norm(self._gradients()))})

    @_of_current_plan
    def step(self, request: Message) -> None:
        """Scale the gradients, and take an optimizer step with the given hyperparameters."""
        assert not self._held.passes, "a backward pass is missing"
        if not self._held.is_snapshot_copied:  # A late read must fail, and not mix two steps.
            self._held.snapshot = {}
        if (scale := request.values["scale"]) != 1:
            for gradient in self._gradients():
                gradient.mul_(scale)
        set_hyperparameters(self._held.optimizer, unpacked(request.tensors["groups"]))
        self._held.optimizer.step()
        self._held.optimizer.zero_grad()
        if not self._keeps_freed_memory:
            release_freed_memory()

    @_of_current_plan
    def discard_gradient(self, request: Message) -> None:
        """Forget a gradient that has overflowed."""
        self._held.optimizer.zero_grad()

    def _gradients(self) -> list[Tensor]:
        return [each.grad for each in self._held.parameters.values() if each.grad is not None]

    # -- state ------------------------------------------------------------------------------------

    @_of_current_plan
    def describe(self, request: Message) -> Message:
        """List each parameter's tensors, and return the optimizer's values that are not tensors."""
        return self._describe()

    def _describe(self) -> Message:
        entries = []
        plain = []
        for name in self._held.parameters:
            for key, value in self._values_of(name).items():
                if isinstance(value, Tensor):
                    entries.append([name, key, value.shape])
                elif key != GRADIENT:
                    plain.append([name, key, value])
        return Message({"entries": entries}, {"plain": packed(plain)})

    @_of_current_plan
    def hold_state(self, request: Message) -> Message:
        """Describe the state between two steps, and keep it or a copy of it for `read`."""
        held = self._held
        described = self._describe()
        entries = [each for each in described.values["entries"] if each[1] != GRADIENT]
        held.snapshot, held.is_snapshot_copied = {}, request.values["copies"]
        for name, key, _ in entries:
            value = self._values_of(name)[key]
            held.snapshot[name, key] = value.clone() if held.is_snapshot_copied else value
        return Message({"entries": entries}, described.tensors)

    @side_command
    def read(self, request: Message) -> Message:
        """Return slices of the flattened tensors that `hold_state` has kept."""
        if request.values["version"] != self.version or not (snapshot := self._held.snapshot):
            raise Aborted("the command belongs to an earlier snapshot")
        tensors = {
            str(number): snapshot[name, key].reshape(-1)[start:stop]
            for number, (name, key, _, start, stop) in enumerate(request.values["slices"])
        }
        return Message(tensors=tensors)

    @_of_current_plan
    def release_state(self, request: Message) -> None:
        """Free what `hold_state` has kept."""
        self._held.snapshot = {}

    @_of_current_plan
    def digest(self, request: Message) -> Message:
        """Return a digest of the trained weights, and a sketch of them if it is requested."""
        names = [*self._held.parameters]
        weights = [*self._held.parameters.values()]
        sketch = sketch_of(weights) if request.values["has_sketch"] else None
        return Message({"names": names, "digest": digest_of(weights), "sketch": sketch})

    @_of_current_plan
    def read_slices(self, request: Message) -> Message:
        """Return slices of the current flattened tensors. A missing gradient counts as zero."""
        tensors = {}
        for number, (name, key, _, start, stop) in enumerate(request.values["slices"]):
            value = self._values_of(name)[key]
            flat = torch.zeros(stop - start) if value is None else value.reshape(-1)[start:stop]
            tensors[str(number)] = flat
        return Message(tensors=tensors)

    @_of_current_plan
    def read_weights(self, request: Message) -> Message:
        """Return all trained weights as one vector, optionally rounded to bfloat16."""
        parameters = self._held.parameters
        vector = torch.cat(
            [each.detach().flatten() for each in parameters.values()] or [torch.empty(0)]
        )
        vector = vector.bfloat16() if request.values["is_rounded"] else vector
        return Message({"names": [*parameters]}, {"vector": vector})

    @_of_current_plan
    def write(self, request: Message) -> None:
        """Overwrite slices of flattened tensors, and create the tensors that do not exist yet."""
        for number, (name, key, shape, start, stop) in enumerate(request.values["slices"]):
            flat, parameter = request.tensors[str(number)], self._held.parameters[name]
            if (value := self._values_of(name).get(key)) is None:
                device = parameter.device if shape or key == GRADIENT else "cpu"
                value = torch.zeros(shape, dtype=flat.dtype, device=device)
                if key == GRADIENT:
                    parameter.grad = value
                else:
                    self._held.optimizer.state[parameter][key] = value
            value.view(-1)[start:stop] = flat

    @_of_current_plan
    def finish_restore(self, request: Message) -> None:
        """Set the optimizer's remaining values, and let it move its state to the right devices."""
        optimizer = self._held.optimizer
        for name, key, value in unpacked(request.tensors["plain"]):
            optimizer.state[self._held.parameters[name]][key] = value
        optimizer.load_state_dict(optimizer.state_dict())

    def _values_of(self, name: str) -> dict[str, Any]:
        parameter = self._held.parameters[name]
        state = self._held.optimizer.state.get(parameter, {})
        return {WEIGHT: parameter.detach(), GRADIENT: parameter.grad, **state}
