"""A shard of a user's own model, which names its list of blocks."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch
from torch import Tensor, nn

from coterie.errors import JobError
from coterie.llm.models.skeleton import placeholder, tensors_of
from coterie.machine.compute.precision import autocast
from coterie.model_split import Shard
from coterie.split.shards.disk_tensors import DiskTensors
from coterie.split.shards.loading import own_tensors
from coterie.split.shards.passes import Forward, PartialPasses
from coterie.tasks.mixed_precision import widened
from coterie.tasks.outputs import extract_predictions
from coterie.tasks.supervised import Supervised
from coterie.types import Batch


class ModelOnDisk:
    """A whole model whose large tensors are on disk. Use them within the context `disk`."""

    def __init__(self, build: Callable[[], nn.Module], blocks_name: str) -> None:
        self.disk = DiskTensors()
        with self.disk:
            self.model = build()
        self.disk.moves_new_tensors = False
        self.blocks = _find_blocks(self.model, blocks_name)
        if any(map(nn.parameter.is_lazy, tensors_of(self.model))):
            raise JobError("A model with lazy layers cannot be split. Give each layer its size.")
        _check_not_shared(self.model, blocks_name)
        for module in self.model.modules():
            if isinstance(module, nn.TransformerEncoder):
                module.use_nested_tensor = False  # such tensors cannot be sent between agents


class OwnShard:
    """Some blocks of a model, with the methods of `CausalShard`. It takes over `whole`.

    Each method needs the batch's inputs, from which the model may derive masks for its blocks.
    """

    num_exact_channels = 0

    def __init__(self, whole: ModelOnDisk, shard: Shard, task: Supervised, device: str) -> None:
        self.model = whole.model
        self.device = torch.device(device)
        self._task = task
        own = own_tensors(self.model, whole.blocks, shard)
        with whole.disk:
            for tensor in tensors_of(self.model):
                if tensor in own:
                    tensor.data = tensor.data.to(
                        device, copy=True, memory_format=torch.contiguous_format
                    )
                else:
                    tensor.requires_grad_(False).data = placeholder(tensor, self.device)
        self._passes = PartialPasses(self.model, whole.blocks, shard.blocks)
        self._always_evaluated = [each for each in self.model.modules() if not each.training]
        self._has_run = False
        self._seed = 0

    def embed(self, inputs: Tensor, _positions: Tensor, /, *, seed: int = 0) -> Tensor:
        """Return the input of the model's first block."""
        return self._passes.before(self._forward(inputs), seed)

    def run_blocks(
        self, hidden: Tensor, inputs: Tensor, /, *, recomputes: bool = False, seed: int = 0
    ) -> Tensor:
        """Run the shard's blocks. `seed` also determines the dropout of the next `outputs`."""
        self._seed = seed
        return self._passes.through(self._forward(inputs), hidden.to(self.device), recomputes, seed)

    def outputs(self, hidden: Tensor, inputs: Tensor) -> Tensor:
        """Return the model's predictions for the output of its last block."""
        found = self._passes.after(self._forward(inputs), hidden.to(self.device), self._seed)
        predictions: Tensor = widened(extract_predictions(found))
        return predictions

    def summed_loss(self, hidden: Tensor, inputs: Tensor, targets: Tensor, /) -> Tensor:
        """Return the task's mean loss times the number of terms that it is averaged over."""
        loss = self._task.judge(self.outputs(hidden, inputs), targets.to(self.device), self.device)
        return loss * self._task.weight(self.model, Batch([inputs, targets], len(inputs)))

    def trained_parameters(self) -> dict[str, nn.Parameter]:
        """Return the shard's trainable parameters under their names in the whole model."""
        return {name: each for name, each in self.model.named_parameters() if each.requires_grad}

    def _forward(self, inputs: Tensor) -> Forward:
        # Parts of a training pass run without gradients, so only the mode tells an evaluation.
        is_training = any(each.training for each in self.model.modules())
        dtype = self._task.dtype if is_training else torch.float32

        def forward() -> object:
            with autocast(self.device, dtype):
                return self.model(inputs.to(self.device, copy=True))

        for module in self._always_evaluated:
            module.training = False
        if not self._has_run:
            self._passes.detect_outputs(forward)
            self._has_run = True
        return forward


def _find_blocks(model: nn.Module, name: str) -> Sequence[nn.Module]:
    lists = {
        path or ".": module
        for path, module in model.named_modules()
        if isinstance(module, nn.ModuleList | nn.Sequential) and len(module) > 1
    }
    if name not in lists:
        outermost = sorted(lists, key=len)[:5]
        remedy = f"Choose one of {outermost}." if lists else "Put the blocks into such a list."
        raise JobError(
            f"`task.blocks` is {name!r}, but the model has no nn.ModuleList or nn.Sequential of "
            f"that name with several blocks. {remedy}"
        )
    if len(set(blocks := [*lists[name]])) < len(blocks):
        raise JobError(f"The list {name!r} contains a module twice. Create each block separately.")
    return blocks


def _check_not_shared(model: nn.Module, blocks_name: str) -> None:
    prefix = "" if blocks_name == "." else f"{blocks_name}."
    first_uses: dict[Tensor, tuple[str, str]] = {}
    for name, parameter in model.named_parameters(remove_duplicate=False):
        block = name.removeprefix(prefix).partition(".")[0] if name.startswith(prefix) else ""
        first_block, first_name = first_uses.setdefault(parameter, (block, name))
        if block != first_block:
            raise JobError(
                f"{first_name} and {name} are the same parameter, but may be on different agents. "
                "Give each block its own parameters, or remove `task.blocks`."
            )
