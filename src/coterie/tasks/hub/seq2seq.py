"""Trains an encoder-decoder on pairs of texts."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property
from statistics import fmean
from types import SimpleNamespace
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.utils.rnn import pad_sequence

from coterie.config.hub_specs import Seq2SeqSpec
from coterie.config.task_specs import TEST_LOSS
from coterie.data.features.text_tokenizer import TextTokenizer
from coterie.data.files.sources import DataSource
from coterie.data.pretrained.loading import load_config, load_generation_config, max_positions
from coterie.data.pretrained.task_model import locate_pretrained
from coterie.data.samples.held_out import note_overlap
from coterie.data.samples.sample_files import warn
from coterie.errors import JobError
from coterie.llm.training_data.labelled_records import read_labelled, text_pair
from coterie.machine.compute.host_copies import to_device
from coterie.machine.compute.precision import autocast
from coterie.machine.dependencies.torch_modules import IGNORED, device_of
from coterie.runs.log.event_text import join_some
from coterie.tasks.base import MAX_COSTS
from coterie.tasks.hub.base import HubTraining, digest
from coterie.tasks.hub.padding import (
    SKIPPING_PASS_TOKENS,
    can_skip_padding,
    model_mask,
    skipping_padding,
)
from coterie.tasks.sharing.loading import LoadedData
from coterie.tasks.text_groups import length_groups
from coterie.types import Batch

Pair = tuple[list[int], list[int]]  # the tokens of a text and of its label
MICRO_BATCH_TOKENS = 4096
PASS_TOKENS = 256  # A pass also adds up the gradients of all weights.
TEXTS_AT_ONCE = 1024


class Seq2Seq(HubTraining):
    """Minimises the mean cross-entropy of all label tokens in a batch."""

    kind = "seq2seq"
    spec: Seq2SeqSpec
    score_batch_size = 8
    is_weighted = True
    _max_tokens = MICRO_BATCH_TOKENS

    def read(self) -> LoadedData:
        if hasattr(self.processor, "src_lang"):
            _check_languages(self.processor, locate_pretrained(self.spec, self.root))
        train = self._read(self.spec.train)
        if self.spec.test:
            test = self._read(self.spec.test)
            test = self.scored(test, _keys(test), _keys(train))
            seen = {tuple(text) for text, _ in train}
            is_trained = [tuple(text) in seen for text, _ in test]
            warn(DataSource.of(self.spec.test), note_overlap(is_trained, "texts"))
        else:
            train, test = self.hold_out(train, _keys(train))
        test.sort(key=_length)
        costs = [*map(_length, train)] if len(train) <= MAX_COSTS else []
        return LoadedData([train, test], {"digests": [digest(train), digest(test)], "costs": costs})

    def _read(self, names: str | list[str]) -> list[Pair]:
        spec = self.spec
        data = DataSource.of(names, self.root).read_as(spec.encoding)
        texts, labels, _ = zip(
            *read_labelled(data, [spec.text, spec.label], text_pair), strict=True
        )
        config = load_config(locate_pretrained(spec, self.root))
        pairs, notes = tokenize_pairs(texts, labels, self.processor, config, spec.max_length)
        if spec.max_length is None:
            _check_whole_labels(pairs, labels, self.processor, data)
        warn(data, notes)
        return pairs

    @cached_property
    def sample_costs(self) -> tuple[int, ...]:
        return tuple(self.summary["costs"])

    def weight(self, model: nn.Module, batch: Batch) -> float:
        return float(_num_labels(batch.data))

    def partial_losses(self, model: nn.Module, batch: Batch) -> Iterator[Tensor]:
        return pair_losses(model, batch.data, self._max_tokens, self.pass_dtype(model))

    def use_less_memory(self) -> bool:
        self._max_tokens //= 2
        return self._max_tokens > 0

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        return torch.stack([*self.partial_losses(model, batch)]).sum()

    def score_batch(self, model: nn.Module, batch: Batch) -> tuple[float, float]:
        return self.loss(model, batch).item(), self.weight(model, batch)

    def combine_scores(self, outputs: Iterable[Any]) -> dict[str, float]:
        return {TEST_LOSS: fmean(*zip(*outputs, strict=True))}


def _check_whole_labels(
    pairs: Sequence[Pair], labels: Sequence[str], tokenizer: Any, data: DataSource
) -> None:
    """Refuse truncated labels, from which the model would learn to stop in the middle of a text."""
    longest = max((len(tokens) for _, tokens in pairs), default=0)
    rows = [row for row, (_, tokens) in enumerate(pairs) if len(tokens) == longest]
    lengths = TextTokenizer(tokenizer, is_target=True).lengths([[labels[n] for n in rows]], longest)
    if cut := [str(row + 1) for row, length in zip(rows, lengths, strict=True) if length > longest]:
        raise JobError(
            f"{data}: The model writes at most {longest} tokens, but these records have longer "
            f"labels: {join_some(cut, ', ')}. Shorten or remove them. To train on what fits, pass "
            f"--max-length {longest}."
        )


def _check_languages(tokenizer: Any, source: str) -> None:
    """Refuse a multilingual model that would generate another language than it is trained on."""
    holder = SimpleNamespace(generation_config=load_config(source))
    load_generation_config(holder, source, None)
    first = {
        getattr(holder.generation_config, f"{n}_token_id", None)
        for n in ("forced_bos", "decoder_start")
    }
    marks = tokenizer(text_target="").input_ids if getattr(tokenizer, "tgt_lang", None) else ()
    if first.isdisjoint({*marks} - {tokenizer.eos_token_id}):
        raise JobError(
            "This model must know its languages. Set `src_lang` and `tgt_lang` in its tokenizer, "
            "and `forced_bos_token_id` in its generation config. Then save both with "
            "save_pretrained, and name that folder."
        )


def tokenize_pairs(
    texts: Sequence[str], labels: Sequence[str], tokenizer: Any, config: Any, max_length: int | None
) -> tuple[list[Pair], list[str]]:
    """Return the tokens of each pair, and warnings about what the tokens do not cover."""
    limit = min(filter(None, [tokenizer.model_max_length, max_positions(config)]))
    if max_length and max_length > limit:
        raise JobError(f"The model reads at most {limit} tokens. Lower --max-length.")
    limit = max_length or limit
    sides, notes = [], []
    for noun, whole in (("texts", texts), ("labels", labels)):
        bounded = TextTokenizer(tokenizer, is_target=noun == "labels")
        given = [bounded.bounded(text, limit) for text in whole]
        parts = (given[n : n + TEXTS_AT_ONCE] for n in range(0, len(given), TEXTS_AT_ONCE))
        rows = [ids for part in parts for ids in bounded.encode([part], None).input_ids]
        for n in (long := [n for n, ids in enumerate(rows) if len(ids) > limit]):
            (rows[n],) = bounded.encode([[given[n]]], limit).input_ids
        if long:
            notes.append(f"{len(long):,} of {len(rows):,} {noun} are truncated to {limit} tokens.")
        unknown_id = tokenizer.unk_token_id
        if unknown := [text for text, ids in zip(given, rows, strict=True) if unknown_id in ids]:
            letters = [*dict.fromkeys(unknown[0])]
            found = zip(letters, bounded.encode([letters], None).input_ids, strict=True)
            lost = "".join(letter for letter, ids in found if unknown_id in ids)
            notes.append(
                f"{len(unknown):,} of {len(rows):,} {noun} have characters that the model can "
                f"neither read nor write, such as {(lost or unknown[0])[:20]!r}. If they matter, "
                "choose another model."
            )
        sides.append(rows)
    return [*zip(*sides, strict=True)], notes


def pair_losses(
    model: Any,
    pairs: Sequence[Pair],
    max_tokens: int = MICRO_BATCH_TOKENS,
    dtype: torch.dtype = torch.float32,
) -> Iterator[Tensor]:
    """Yield the terms of the mean loss, for micro-batches of similar length."""
    device, total = device_of(model), _num_labels(pairs)
    lengths = [*map(_length, pairs)]
    cost = SKIPPING_PASS_TOKENS if can_skip_padding(model) else PASS_TOKENS
    for group in length_groups(lengths, cost if device.type == "cpu" else max_tokens):
        size = max(1, max_tokens // lengths[group[-1]])
        for start in range(0, len(group), size):
            part = [pairs[n] for n in group[start : start + size]]
            tokens, labels = (
                to_device(pad_sequence([*map(torch.tensor, side)], True, IGNORED), device)
                for side in zip(*part, strict=True)
            )
            mask = tokens != IGNORED
            tokens = tokens.where(mask, model.config.pad_token_id or 0)
            with autocast(device, dtype), skipping_padding(model, mask, labels != IGNORED):
                given = model_mask(model, mask)
                outputs = model(tokens, attention_mask=given, labels=labels, use_cache=False)
            yield outputs.loss * (_num_labels(part) / total)


def _keys(pairs: Sequence[Pair]) -> list[bytes]:
    return [b" ".join(b"%d" % token for token in text) for text, _ in pairs]


def _length(pair: Pair) -> int:
    return sum(map(len, pair))


def _num_labels(pairs: Iterable[Pair]) -> int:
    return sum(len(label) for _, label in pairs)
