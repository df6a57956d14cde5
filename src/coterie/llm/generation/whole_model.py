"""Prepares a model that this process holds completely, and chooses its runner."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from coterie.data.pretrained.model_cache import cache_folder
from coterie.errors import JobError, quoted
from coterie.llm.generation.cache_layout import CacheLayout
from coterie.llm.generation.choose_runner import (
    NEW_TOKENS,
    PROMPT_TOKENS,
    Choice,
    Example,
    example_length,
    first_exact,
    lockstep_choices,
    packable_attention,
    packed_choices,
)
from coterie.llm.generation.compiled_blocks import bypass_blocks
from coterie.llm.generation.fused_block import fuse_blocks
from coterie.llm.generation.linear import replace_linear_layers, replaceable_layers
from coterie.llm.generation.request import Limits
from coterie.llm.generation.runner import positions_of
from coterie.llm.generation.scheduler import Batch, Chunk, Release, logit_rows
from coterie.llm.generation.slow_weights import slow_weights
from coterie.llm.generation.standard_attention import Attention
from coterie.llm.kernels.packed_matrix import pack_matrices
from coterie.llm.models.cache_size import cache_name
from coterie.llm.models.description import blocks_of, text_model
from coterie.machine.compute.host_copies import to_device
from coterie.machine.compute.precision import FLOAT16_REMEDY
from coterie.machine.compute.torch_device import avoid_cudnn_attention, free_bytes
from coterie.machine.dependencies.torch_modules import accepts, base_model, device_of
from coterie.machine.files.mapped_files import file_backed, release_mapped_pages
from coterie.machine.limits.cpu_quota import limit_threads_to_quota

UNCACHED = "This model is slow: every token rereads its whole sequence, because {}."
NO_CACHE = "the model has no cache that can be kept for each request"
WHOLE_ADAPTER = "its adapter does not treat each token by itself"


class UnsupportedModel(JobError):
    """The engine cannot reproduce what a model generates."""


class WholeModel:
    """Calls a causal language model as its own `generate` does."""

    def __init__(self, module: Any, context_tokens: int) -> None:
        self.model: Any = base_model(module)
        self.device = device_of(module)
        self.context_tokens = context_tokens
        self._cache_name = cache_name(module) or "cache"
        self._takes_positions = accepts(module, "position_ids")
        self._takes_empty_cache = False
        self._options = {"logits_to_keep": 1} if accepts(module, "logits_to_keep") else {}

    @property
    def modules(self) -> Sequence[nn.Module]:
        return [*self.model.children()]

    @property
    def dtype(self) -> torch.dtype:
        dtype: torch.dtype = self.model.dtype
        return dtype

    def imitate(self, generate: Callable[[], object]) -> None:
        """Watch whether `generate` hands the model its positions and its first cache."""
        calls: list[dict[str, Any]] = []
        with self.model.register_forward_pre_hook(
            lambda _, args, kwargs: calls.append(kwargs), with_kwargs=True
        ):
            generate()
        first = calls[0] if calls else {}
        self._takes_positions = first.get("position_ids") is not None
        self._takes_empty_cache = type(first.get(self._cache_name)).__name__ == "DynamicCache"

    def forward(
        self, chunk: Chunk, hidden_1TW: Tensor | None, cache: Any, **options: Any
    ) -> tuple[Tensor, Any]:
        """Continue one sequence, and return its logits if they are needed, and its cache."""
        inputs = {**self._inputs([chunk]), **self._options, **options}
        if chunk.targets or chunk.num_drafted or not self._options:
            inputs.pop("logits_to_keep", None)
        if cache is None:
            inputs["attention_mask"] = torch.ones_like(inputs["input_ids"])
            cache = self._empty_cache()
        if cache is not None:
            inputs[self._cache_name] = cache
        output = self.model(**inputs, use_cache=True, return_dict=True)
        from_end = self._tensor([row - len(chunk.tokens) for row in chunk.logit_rows])
        return output.logits[:, from_end], output.get(self._cache_name, cache)

    def forward_packed(
        self, chunks: Sequence[Chunk], hidden_1TW: Tensor | None, **options: Any
    ) -> Tensor:
        """Compute chunks as one row, and return the logits that they need."""
        rows = logit_rows(chunks)
        logits_1BV: Tensor = self.model(
            **self._inputs(chunks),
            **options,
            use_cache=False,
            return_dict=True,
            logits_to_keep=self._tensor(rows or [0]),
        ).logits
        return logits_1BV[:, : len(rows)]

    def example_input(self, tokens: Sequence[int]) -> None:
        """Return no hidden state, since the model embeds the tokens itself."""

    def _empty_cache(self) -> Any:
        import transformers

        config = self.model.config
        return transformers.DynamicCache(config=config) if self._takes_empty_cache else None

    def _inputs(self, chunks: Sequence[Chunk]) -> dict[str, Any]:
        rows = {"input_ids": [token for chunk in chunks for token in chunk.tokens]}
        # Without them, a vision-language model would shift the positions by its last image.
        if self._takes_positions:
            rows["position_ids"] = positions_of(chunks)
        return {name: self._tensor(row)[None] for name, row in rows.items()}

    def _tensor(self, values: Sequence[int]) -> Tensor:
        return to_device(torch.tensor(values, dtype=torch.long), self.device)


class UncachedRunner:
    """Runs batches on any causal language model, by rereading every sequence."""

    layout = CacheLayout(sizes=(), splits_prompts=False)

    def __init__(self, module: Any) -> None:
        self._module = module
        self._device = device_of(module)
        self._options = {"logits_to_keep": 1} if accepts(module, "logits_to_keep") else {}
        self._tokens: dict[int, tuple[int, ...]] = {}

    def run(self, batch: Batch, hidden_1TW: Tensor | None = None) -> Tensor:
        """Compute a batch, and return one row of logits for each chunk."""
        for change in batch.changes:
            if isinstance(change, Release):
                self._tokens.pop(change.id, None)
        return torch.cat([self._compute(chunk) for chunk in batch.chunks], 1)

    def clear(self) -> None:
        """Forget all sequences."""
        self._tokens.clear()

    def _compute(self, chunk: Chunk) -> Tensor:
        tokens = self._tokens[chunk.id] = self._tokens.get(chunk.id, ()) + chunk.tokens
        input_ids = to_device(torch.tensor([tokens]), self._device)
        inputs = {"input_ids": input_ids, "attention_mask": torch.ones_like(input_ids)}
        logits_1TV: Tensor = self._module(
            **inputs, **self._options, use_cache=False, return_dict=True
        ).logits
        return logits_1TV[:, -1:]


def whole_model_runner(module: Any, limits: Limits) -> Choice:
    """Optimize a module in place, and return the fastest runner that generates as it does.

    Raises:
        UnsupportedModel: If no runner gives the logits of the module's `generate`.
    """
    avoid_cudnn_attention()
    part = WholeModel(module.eval(), limits.context_tokens)
    is_tokenwise = _has_tokenwise_adapters(module)
    if part.device.type == "cpu":
        limit_threads_to_quota()
        _check_adapters(module)
        num_prompt = max(1, min(PROMPT_TOKENS, limits.context_tokens - NEW_TOKENS))
        pack_matrices([part.model], lambda: _example(module, num_prompt, limits))
    watch = functools.partial(part.imitate, lambda: _example(module, 2, limits))
    layers = replaceable_layers(part.model, watch) if is_tokenwise else []
    with torch.inference_mode():
        attention = packable_attention(part) if is_tokenwise else None
    if part.device.type == "cpu" and not getattr(part.model, "is_quantized", False):
        _optimize_for_cpu(part.model, layers, fuses=attention is not None)
    with torch.inference_mode():
        example = _example(module, example_length(part), limits)
        if choice := first_exact(part, _choices(module, part, attention), example, has_logits=True):
            release_mapped_pages()
            return choice.noting(slow_weights(part))
    raise UnsupportedModel(
        f"Coterie cannot reproduce the logits that {type(part.model).__name__} generates from. Use "
        f"a causal language model whose weights are finite. {FLOAT16_REMEDY}"
    )


def _choices(
    module: Any, part: WholeModel, attention: dict[int, Attention] | None
) -> Iterator[Choice]:
    yield from packed_choices(part, attention, bypass_blocks(text_model(part.model)))
    if is_tokenwise := _has_tokenwise_adapters(module):
        yield from lockstep_choices(part)
    reason = NO_CACHE if is_tokenwise else WHOLE_ADAPTER
    yield Choice(UncachedRunner(module), "uncached", UNCACHED.format(reason))


def _check_adapters(module: Any) -> None:
    """Refuse a diverged adapter. On some CPUs, attention over a few tokens hides NaN in keys."""
    for name, each in module.named_parameters():
        if ".lora_" in name and not each.isfinite().all():
            raise UnsupportedModel(
                f"The adapter has diverged in {name}. Use a version whose weights are finite, or "
                "train it again with a lower learning rate."
            )


def _has_tokenwise_adapters(module: Any) -> bool:
    """Check that any adapters treat each token by itself, which prompt tuning and aLoRA do not."""
    return all(
        config.peft_type == "LORA" and not getattr(config, "alora_invocation_tokens", None)
        for config in getattr(module, "peft_config", {}).values()
    )


def _optimize_for_cpu(model: Any, layers: Sequence[str], fuses: bool) -> None:
    """Compute in float32 if the weights fit into memory, since 16 bits are slow on most CPUs."""
    packed = {*layers}  # They keep their size.
    num_narrow = sum(
        each.numel()
        for name, each in model.named_parameters()
        if each.element_size() < 4
        and name.removesuffix(".weight").removesuffix(".base_layer") not in packed
    )
    if 4 * num_narrow < free_bytes("cpu") / 2:
        if fuses:
            fuse_blocks(blocks_of(model))
        replace_linear_layers(model, layers)
        model.float()
        _map_embeddings(model)


def _map_embeddings(model: Any) -> None:
    """Move a frozen table of embeddings to a file, so that only the rows in use take memory."""
    for matrix in getattr(getattr(model.get_input_embeddings(), "weight", None), "matrices", ()):
        if hasattr(matrix, "values"):  # Integer matrices are mapped already.
            (matrix.values,) = file_backed([matrix.values], cache_folder())


@torch.inference_mode()
def _example(module: Any, num_prompt: int, limits: Limits) -> Example:
    """Generate a few tokens with transformers."""
    generator = torch.Generator().manual_seed(0)
    prompt = torch.randint(limits.vocabulary_size, (1, num_prompt), generator=generator)
    prompt = prompt.to(device_of(module))
    try:
        output = module.generate(
            input_ids=prompt,
            attention_mask=torch.ones_like(prompt),
            do_sample=False,
            num_beams=1,
            num_return_sequences=1,
            max_new_tokens=NEW_TOKENS,
            max_length=None,
            eos_token_id=None,
            pad_token_id=0,
            use_cache=_has_tokenwise_adapters(module),  # PEFT's cache can misplace soft prompts.
            output_logits=True,
            return_dict_in_generate=True,
        )
        if output.logits is None:
            raise ValueError("its `generate` returns no logits")
        return Example(tuple(output.sequences[0, :-1].tolist()), torch.cat(output.logits))
    except Exception as error:
        raise UnsupportedModel(
            f"{type(base_model(module)).__name__} cannot generate text token by token "
            f"({quoted(error):.300}). Use a causal language model."
        ) from error
