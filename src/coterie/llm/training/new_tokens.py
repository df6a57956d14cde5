"""Finds the tokens of a job's data that its base model has never learnt.

Such a token was added to the tokenizer, or only reserved in it. Its embedding is still the mean of
the others, zero, or a near copy of another unused one. LoRA in the blocks cannot make a model tell
such tokens apart, although the loss falls. Only a few rows of the weights are read.

Shape suffixes: S is the number of sampled rows, N of neighbouring rows, and E their width.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np
import torch

from coterie.config.language_model import LoraSpec
from coterie.data.pretrained.weights import ModelSource, peek_weights
from coterie.data.pretrained.weights_files import TensorPlace
from coterie.errors import JobError
from coterie.llm.models.description import head_of
from coterie.llm.models.remembered import remembered
from coterie.llm.models.skeleton import empty_model
from coterie.llm.models.stored_layout import stored_groups
from coterie.llm.quantization.quantized import without_quantization
from coterie.llm.training_data.chat_examples import Example
from coterie.runs.log.event_text import join_some

NUM_SAMPLED_BLOCKS = 4
BLOCK_ROWS = 256
TOKENS_PER_RANK = 8  # More tokens than this cannot be told apart well in an adapter's dimensions.


class MinDistances(NamedTuple):
    """How far a trained row is from others, relative to the usual distance from the mean."""

    from_rows: float
    from_centre: float  # which is the mean or zero


# In SmolLM2, <|im_end|> is 0.02 from an unused token before instruction tuning, and 0.2 after it.
OF_TARGETS = MinDistances(0.08, 0.3)
OF_INPUTS = MinDistances(0.01, 0.0)  # To read tokens, the model only has to tell them apart.


class AddedTokens(NamedTuple):
    """The added and special tokens in some examples."""

    targets: Sequence[int]
    inputs: Sequence[int]  # which the model only reads

    @classmethod
    def of(cls, examples: Iterable[Example], tokenizer: Any) -> AddedTokens:
        """Find them in examples. Ordinary tokens come from the texts of the pretraining."""
        added = np.array([*tokenizer.get_added_vocab().values()], np.int64)
        none = np.empty(0, np.int64)
        pairs = [(none, none), *((each["input_ids"], each["labels"][1:]) for each in examples)]
        used, targets = (added[np.isin(added, np.concatenate(x))] for x in zip(*pairs, strict=True))
        return cls(np.unique(targets).tolist(), np.setdiff1d(used, targets).tolist())


def unlearnt_tokens(source: ModelSource, lora: LoraSpec, tokens: AddedTokens) -> list[int]:
    """Return the tokens that the base model has not learnt, and that `lora` does not train."""
    known = {*(lora.tokens or ())}
    wanted = [[each for each in side if each not in known] for side in tokens]
    if not any(wanted):
        return []
    weights = peek_weights(source)
    plain = replace(source, config=without_quantization(source.config))
    found = []
    ends = _ends(plain, sorted(weights.index))
    for (layer, name), own, limits in zip(ends, wanted, (OF_TARGETS, OF_INPUTS), strict=True):
        if own and name and not is_trained_in_full(layer, lora):
            found += _indistinct_rows(weights.places[name], own, limits)
    return sorted(found)


def with_tokens(source: ModelSource, lora: LoraSpec, tokens: AddedTokens) -> LoraSpec:
    """Return an adapter that also trains the tokens that the base model has not learnt."""
    if not (new := unlearnt_tokens(source, lora, tokens)):
        return lora
    every = [*(lora.tokens or ()), *new]
    if len(every) > TOKENS_PER_RANK * lora.rank:
        layers = ",".join(each.rpartition(".")[2] for each in end_layers(source))
        raise JobError(
            f"The data has {len(every):,} tokens that the base model has never learnt, which is "
            f"too many for an adapter of rank {lora.rank}. Train their embeddings with "
            f"--full-modules {layers}, or pass --lora {math.ceil(len(every) / TOKENS_PER_RANK)}."
        )
    return lora.model_copy(update={"tokens": every})


def describe_tokens(lora: LoraSpec | None, tokenizer: Any) -> list[str]:
    """Return a line about the tokens whose embeddings an adapter trains, if there are any."""
    if lora is None or not lora.tokens:
        return []
    names = join_some([*map(str, tokenizer.convert_ids_to_tokens(lora.tokens))], ", ")
    return [f"The adapter also trains the embeddings of tokens that are new to the model: {names}."]


def is_trained_in_full(layer: str, lora: LoraSpec) -> bool:
    """Return whether `full_modules` names a layer."""
    return any(f".{layer}".endswith(f".{each}") for each in lora.full_modules or ())


@remembered
def end_layers(source: ModelSource) -> list[str]:
    """Return the names of the head and of the input embeddings."""
    return _end_layers(empty_model(source))


def _end_layers(model: Any) -> list[str]:
    names = {part: name for name, part in model.named_modules()}
    return [names.get(part, "") for part in (head_of(model), model.get_input_embeddings())]


@remembered
def _ends(source: ModelSource, stored_names: list[str]) -> list[tuple[str, str]]:
    """Return the head and the embeddings, each with its name in the files, or else with ""."""
    model = empty_model(source)
    state = model.state_dict(keep_vars=True)
    groups = (each for each in stored_groups(model, stored_names) if each.converter is None)
    stored = {state[each.target]: next(iter(each.members)) for each in groups}
    return [(name, stored.get(state.get(f"{name}.weight"), "")) for name in _end_layers(model)]


def _indistinct_rows(matrix: TensorPlace, tokens: Sequence[int], limits: MinDistances) -> list[int]:
    """Return the tokens whose row is close to the mean, to zero, or to one of the rows nearby."""
    dtype, shape = matrix.info
    if not dtype.is_floating_point or dtype.itemsize < 2:  # Its values need their scales.
        return []
    step = max(BLOCK_ROWS, math.ceil(shape[0] / NUM_SAMPLED_BLOCKS))
    blocks = [matrix.read(slice(n, n + BLOCK_ROWS)) for n in range(0, shape[0], step)]
    sample_SE = torch.cat(blocks).float()
    mean_E = sample_SE.mean(0)
    usual = (sample_SE - mean_E).norm(dim=1).median()
    centres = torch.stack([mean_E, torch.zeros_like(mean_E)])
    found = []
    existing = [each for each in tokens if each < shape[0]]
    for block in sorted({each // BLOCK_ROWS for each in existing}):
        own = [each for each in existing if each // BLOCK_ROWS == block]
        start = max(0, own[0] - BLOCK_ROWS)  # Unused tokens have consecutive IDs.
        near_NE = matrix.read(slice(start, own[-1] + BLOCK_ROWS)).float()
        rows = [each - start for each in own]
        distances = torch.cdist(near_NE[rows].double(), near_NE.double())
        distances[range(len(rows)), rows] = torch.inf
        is_close = distances.amin(1) < limits.from_rows * usual
        is_close |= torch.cdist(near_NE[rows], centres).amin(1) < limits.from_centre * usual
        found += [token for token, close in zip(own, is_close, strict=True) if close]
    return found
