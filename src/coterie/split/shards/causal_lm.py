"""A shard of a Hugging Face causal language model, for training and for serving.

Shape suffixes: T tokens of a row, L those that predict a label. Shards exchange one tensor of the
shape (1, T, W), whose columns are the hidden state and whatever else later blocks need.
"""

from __future__ import annotations

import copy
import functools
import gc
import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from coterie.data.pretrained.weights import ModelSource, StoredTensors
from coterie.errors import JobError
from coterie.llm.models.cache_size import cache_name, window_of
from coterie.llm.models.compact_state import mark_compact
from coterie.llm.models.model import adapter_weights
from coterie.llm.models.skeleton import empty_model
from coterie.llm.models.tiny_copy import MAX_PARAMS
from coterie.llm.training.attention import is_packed, use_fused_attention
from coterie.llm.training.chunked_loss import chunked_loss
from coterie.llm.training.fused_layers import fuse_layers
from coterie.llm.training.step_memory import chunk_tokens
from coterie.machine.compute.precision import autocast
from coterie.machine.compute.torch_device import avoid_cudnn_attention
from coterie.machine.dependencies.signatures import signature_of
from coterie.machine.dependencies.torch_modules import base_model
from coterie.model_split import Shard
from coterie.split.shards.columns import BASE, PROBE_TOKENS, Columns
from coterie.split.shards.flow import Flow
from coterie.split.shards.loading import ENDS, load_shard, own_groups, own_tensors
from coterie.split.shards.options import ShardOptions
from coterie.split.shards.passes import Forward, PartialPasses
from coterie.split.shards.traits import traits_of

__all__ = ["CausalShard", "ShardOptions", "build_shard", "stored_names"]

CHUNK_LOGITS, MIN_CHUNK_TOKENS = 1 << 22, 64  # for which a CPU computes the loss at once


def stored_names(source: ModelSource, shard: Shard, all_names: Iterable[str]) -> list[str]:
    """Return the names of the stored tensors that a shard needs."""
    groups = own_groups(empty_model(source), shard, all_names)
    return [name for group in groups for name in group.sources]


def build_shard(
    source: ModelSource, shard: Shard, weights: StoredTensors, options: ShardOptions
) -> CausalShard:
    """Build a shard in evaluation mode. No weights of other shards are read or allocated."""
    avoid_cudnn_attention()
    traits = traits_of(source)
    if not {shard.start, shard.stop} <= {0, *traits.flow.cuts}:
        raise JobError(
            f"Blocks {shard.start} to {shard.stop - 1} of {source.name} share state with other "
            "blocks, so they cannot form a stage. Install the same versions on all machines."
        )
    if sum(math.prod(shape) for _, shape in weights.index.values()) > MAX_PARAMS:
        gc.collect()  # reference cycles keep the weights of a discarded shard alive
    model, blocks = load_shard(source, shard, weights, options)
    if options.trains_all:
        mark_compact(blocks[shard.start : shard.stop])
    if traits.can_pack or (traits.can_fuse and (options.lora or options.trains_all)):
        use_fused_attention(base_model(model), traits.can_pack)
    if torch.device(options.device).type == "cuda" and (options.lora or options.trains_all):
        fuse_layers(model)
    return CausalShard(model, blocks, shard, options, traits.flow)


class CausalShard:
    """Some blocks of a model. `embed`, `logits` and `summed_loss` also need the model's ends.

    `model` has the configuration, the parameter names and the layer numbers of the whole model.
    """

    def __init__(
        self,
        model: Any,
        all_blocks: Sequence[nn.Module],
        shard: Shard,
        options: ShardOptions,
        flow: Flow,
    ) -> None:
        self.model = model
        self.shard = shard
        self.blocks = all_blocks[shard.start : shard.stop]
        self.device = torch.device(options.device)
        self.dtype = options.dtype
        self.can_pack = is_packed(model)
        self._num_blocks = len(all_blocks)
        self._base: Any = base_model(model)
        self._arguments = signature_of(self._base.forward).parameters
        self._cache_name = cache_name(self._base) or "cache"
        self._trained_ends = [t for t in own_tensors(model, all_blocks, ENDS) if t.requires_grad]
        embeddings = model.get_input_embeddings().weight
        self._vocabulary_size = len(embeddings)
        dtype = next(model.get_input_embeddings().parameters()).dtype  # A trained copy is float32.
        self._like = torch.empty(0, dtype=dtype, device=self.device)
        self._passes = PartialPasses(self._base, all_blocks, shard.blocks)
        self._embeddings = _SkippedEmbeddings(self._base, all_blocks, self._passes, self._like)
        self._passes.detect_outputs(self._forward(torch.arange(2)))
        # Side inputs are known only once the model has called their blocks.
        self._num_called = len(all_blocks) if any(flow.side_inputs) else 1
        with torch.no_grad():
            forwards = (self._forward(torch.arange(length)) for length in PROBE_TOKENS)
            probes = [self._passes.block_arguments(each, self._num_called) for each in forwards]
        self.columns = Columns.of(flow, probes)

    @property
    def num_exact_channels(self) -> int:
        """The number of last columns that hold token ids, which a lossy codec must not change."""
        return self.columns.num_digits

    def embed(self, tokens_T: Tensor, positions_T: Tensor, *, seed: int = 0) -> Tensor:
        """Return the input of the first shard. `seed` determines the dropout."""
        forward = self._forward(positions_T, tokens_T)
        with self._embeddings.computed():
            calls = self._passes.block_arguments(forward, self._num_called, seed)
        return self.columns.pack(calls, tokens_T)

    def run_blocks(
        self,
        hidden: Tensor,
        positions_T: Tensor,
        *,
        recomputes: bool = False,
        seed: int = 0,
        **model_kwargs: Any,
    ) -> Tensor:
        """Run the shard's blocks on a row of tokens.

        Args:
            hidden: The output of `embed`, or of the previous shard.
            positions_T: The position of each token in its own sequence.
            recomputes: Whether the backward pass computes the activations of each block again.
            seed: The seed of the dropout, which should differ between micro-batches.
            **model_kwargs: Arguments of the model, such as `example_lengths` for a packed row, or
                a `cache` from `new_cache`.
        """
        if len(model_kwargs.get("example_lengths") or ()) < 2:
            model_kwargs.pop("example_lengths", None)
        elif not self.can_pack:
            raise ValueError("This model cannot keep packed examples apart. Pass one at a time.")
        if (cache := model_kwargs.pop("cache", None)) is not None:
            name = self._cache_name
            # Models differ in whether a mask includes the cached tokens, but all accept none.
            mask = None if positions_T[0] else self._mask(len(positions_T))
            model_kwargs = {name: cache, "use_cache": True, "attention_mask": mask, **model_kwargs}
        packed = hidden.to(self._like)
        columns = self.columns
        forward = self._forward(positions_T, columns.read_tokens(packed), **model_kwargs)
        sides = columns.read_sides(packed, self.shard.start)
        self._passes.own = self.shard.blocks
        hidden = self._passes.through(forward, columns.read_hidden(packed), recomputes, seed, sides)
        return columns.repack(hidden, packed, self.shard.stop)

    def logits(self, hidden: Tensor) -> Tensor:
        """Return logits of the shape (1, T, vocabulary size) for outputs of the last block."""
        forward = self._forward(torch.zeros(hidden.shape[1], dtype=torch.long))
        hidden = self.columns.read_hidden(hidden.to(self._like))
        logits: Tensor = self._passes.after(forward, hidden).logits
        return logits

    @property
    def trains_ends(self) -> bool:
        """Whether any weight outside the blocks, such as that of the head, is trained."""
        return bool(self._trained_ends)

    @property
    def logit_tokens(self) -> int:
        """The number of tokens whose logits may be in memory at once."""
        if self.device.type == "cpu":
            return max(MIN_CHUNK_TOKENS, CHUNK_LOGITS // self._vocabulary_size)
        return chunk_tokens(self._vocabulary_size, self.dtype.itemsize, self.trains_ends)

    def summed_loss(self, hidden: Tensor, positions_L: Tensor, labels_L: Tensor) -> Tensor:
        """Return the summed cross-entropy at some positions, with few logits in memory at once."""
        selected = hidden[:, positions_L.to(hidden.device)].to(self.device)
        labels_L = labels_L.to(self.device)
        return chunked_loss(self.logits, selected, labels_L, self._trained_ends, self.logit_tokens)

    def trained_parameters(self) -> dict[str, nn.Parameter]:
        """Return the shard's trainable parameters under their names in the whole model."""
        return adapter_weights(self.model)  # type: ignore[return-value]

    def new_cache(self) -> Any:
        """Return an empty KV cache for one sequence."""
        import transformers

        cache = transformers.DynamicCache(config=self._base.config)
        step = max(1, len(cache.layers) // self._num_blocks)  # A block may attend twice.
        own = cache.layers[step * self.shard.start : step * self.shard.stop]
        by_type = {type(layer): layer for layer in own}
        by_window = {window_of(layer): layer for layer in own if window_of(layer)}
        # Masks are sized by the first layer of each kind, which may belong to another shard.
        for index, layer in enumerate(cache.layers):
            if index // step not in self.shard.blocks:
                cache.layers[index] = by_window.get(
                    window_of(layer), by_type.get(type(layer), layer)
                )
        return cache

    def random_input(self, num_tokens: int) -> Tensor:
        """Return a valid input of `run_blocks` for a test. It is the same in every call."""
        generator = torch.Generator().manual_seed(0)
        width = self.columns.width(self.shard.start)
        values = torch.randn(1, num_tokens, width, generator=generator)
        if num_digits := self.columns.num_digits:
            values[..., -num_digits:] = 0
            values[..., -num_digits] = torch.arange(num_tokens) % min(self._vocabulary_size, BASE)
        return values.to(self.device)

    def part(self, start: int, stop: int) -> CausalShard:
        """Return a shard that runs only some of these blocks, with the same weights."""
        part = copy.copy(self)
        part.shard = Shard(start, stop, self.shard.has_ends and stop == self.shard.stop)
        part.blocks = self.blocks[start - self.shard.start : stop - self.shard.start]
        return part

    def _mask(self, num_tokens: int) -> Tensor:
        return torch.ones(1, num_tokens, dtype=torch.long, device=self.device)

    def _forward(
        self, positions_T: Tensor, tokens_T: Tensor | None = None, **given: Any
    ) -> Forward:
        num_tokens = len(positions_T)
        arguments = {"attention_mask": self._mask(num_tokens), "use_cache": False, **given}
        tokens_T = torch.zeros_like(positions_T) if tokens_T is None else tokens_T
        arguments["input_ids"] = tokens_T[None].to(self.device)
        if "position_ids" in self._arguments:
            arguments["position_ids"] = positions_T[None].to(self.device)
        if "output_router_logits" in self._arguments:
            arguments["output_router_logits"] = False

        def forward() -> Any:
            with autocast(self.device, self.dtype):
                return self._base(**arguments, return_dict=True)

        return forward


class _SkippedEmbeddings:
    """Makes the large layers before the first block return NaN, unless a shard embeds tokens.

    Every pass runs that part of the model, but only `embed` uses its results.
    """

    def __init__(
        self, model: Any, blocks: Sequence[nn.Module], passes: PartialPasses, like: Tensor
    ) -> None:
        self._passes = passes
        self._like = like
        self._computes = False
        embeddings = model.get_input_embeddings()
        width = embeddings.weight.shape[1]
        embeddings.forward = functools.partial(self._visit, embeddings.forward, None, width)
        outside: set[Any] = set(model.modules()).difference(*(each.modules() for each in blocks))
        for layer in outside:
            if type(layer) in (nn.Linear,):  # A subclass may return another shape.
                layer.forward = functools.partial(
                    self._visit, layer.forward, -1, layer.out_features
                )

    @contextmanager
    def computed(self) -> Iterator[None]:
        self._computes = True
        try:
            yield
        finally:
            self._computes = False

    def _visit(
        self, forward: Callable[..., Any], stop: int | None, width: int, *args: Any, **kwargs: Any
    ) -> Any:
        if self._computes or not self._passes.is_before_blocks or not args:
            return forward(*args, **kwargs)
        return self._like.new_full((*args[0].shape[:stop], width), torch.nan)
