"""Federated fine-tuning of a language model, in which owner and guests tokenize alike.

A sample is one record of a file with all of its examples, which record-level privacy requires.
"""

from __future__ import annotations

import hashlib
import json
import math
from collections.abc import Mapping, Sequence
from functools import cached_property
from itertools import compress
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from coterie.config.job import Job
from coterie.config.language_model import LanguageModelSpec
from coterie.data.files.sources import DataSource, files_of
from coterie.data.pretrained.base_model import locate
from coterie.data.pretrained.chat_settings import add_processor_template, stop_token_ids
from coterie.data.samples.held_out import Mask
from coterie.data.samples.sample_files import warn
from coterie.errors import JobError
from coterie.federation.frozen_weights import Fingerprint, fingerprint
from coterie.federation.identities import Identities
from coterie.federation.split_history import SplitHistory
from coterie.federation.splits import choose_untrained, record_split, splits_by_content
from coterie.llm.chat.template_options import check_options
from coterie.llm.models.model import load_base_tokenizer
from coterie.llm.training.packing import count_labels
from coterie.llm.training.row_limiter import RowLimiter
from coterie.llm.training_data.chat_examples import ChatReader, Example
from coterie.llm.training_data.validation_split import (
    MAX_VALIDATION_RECORDS,
    VALIDATION_FRACTION,
    held_out_records,
)
from coterie.machine.compute.less_memory import with_less_memory
from coterie.runs.signature import Signature
from coterie.tasks.datasets.samples import MapStyle
from coterie.tasks.fine_tuning import TOKEN_INPUTS, LanguageModel, max_length, token_summary
from coterie.types import Batch


class FederatedChats(LanguageModel):
    """Fine-tuning on records that are already tokenized."""

    has_images = False

    def __init__(
        self,
        name: str,
        spec: LanguageModelSpec,
        root: str,
        signature: Signature,
        train: MapStyle,
        test: MapStyle,
    ) -> None:
        self.name = name
        self.spec = spec
        self.root = root
        self.signature = signature
        self.train = train
        self.test = test
        self.limiter = RowLimiter()
        self._validation = _examples(test, range(len(test)))
        examples = (*_examples(train, range(len(train))), *self._validation)
        self._summary = {"max_token": max((int(e["input_ids"].max()) for e in examples), default=0)}

    def check_learning(self, model: nn.Module) -> Sequence[str]:
        examples = (*_examples(self.train, range(len(self.train))), *self._validation)
        tokenizer = load_base_tokenizer(self.spec, self.root)
        self._summary = {**self._summary, **token_summary(examples, self.spec, tokenizer)}
        return super().check_learning(model)

    @classmethod
    def of_owner(cls, job: Job, history: SplitHistory) -> FederatedChats:
        """Choose the chat template for all guests, and read the owner's files if it has any."""
        spec = job.task
        root = job.root
        assert isinstance(spec, LanguageModelSpec)
        held_out = spec.validation if isinstance(spec.validation, str | list) else ""
        reader = _reader(spec, root, spec.train or held_out)
        reader.choose_template()
        signature = Signature(
            inputs=TOKEN_INPUTS,
            is_chat=bool(reader.tokenizer.chat_template),
            template_options=dict(reader.template_options),
        )
        train, test = (
            [*filter(None, read_chat_records(each, spec, root, signature))] if each else []
            for each in (spec.train, held_out)
        )
        if train and not test:
            assert not isinstance(spec.validation, str | list)
            is_held_S = _choose_for_owner(train, spec.validation, job, history)
            train, test = [*compress(train, ~is_held_S)], [*compress(train, is_held_S)]
        return cls(job.name, spec, root, signature, train, test)

    @property
    def args(self) -> Mapping[str, Any]:
        return {key: getattr(self, key) for key in ("spec", "root", "signature", "train", "test")}

    @cached_property
    def dtype(self) -> torch.dtype:
        """The precision of this machine. Guests do not scale the loss, which float16 needs."""
        dtype = super().dtype
        return torch.float32 if dtype == torch.float16 else dtype

    @property
    def num_test_labels(self) -> int:
        """The number of tokens over which the test loss is averaged."""
        return count_labels(self._validation)

    def fingerprints(self) -> dict[str, Fingerprint]:
        """Summarise the tokenizer. The job's `revision` already identifies the frozen weights."""
        tokenizer = load_base_tokenizer(self.spec, self.root)
        text = json.dumps([tokenizer.get_vocab(), tokenizer.chat_template], sort_keys=True)
        digest = torch.tensor([*hashlib.sha256(text.encode()).digest()])
        return {"the tokenizer or its chat template": fingerprint(digest)}

    def fetch(self, indices: Sequence[int]) -> Batch:
        return Batch(_examples(self.train, indices), len(indices))

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        return super().loss(model, batch) if batch.data else torch.tensor(math.nan)

    def score(self, model: nn.Module) -> dict[str, float]:
        return super().score(model) if self._validation else {}

    def backward(self, model: nn.Module, batch: Batch) -> float:
        """Compute the clipped gradient one micro-batch at a time, and return the mean loss."""

        def compute() -> float:
            model.zero_grad()
            total = 0.0
            for loss in self.partial_losses(model, batch):
                torch.autograd.backward(loss)
                total += loss.item()
            return total

        loss = with_less_memory(compute, self.limiter.reduce)
        if self.spec.max_grad_norm is not None:
            nn.utils.clip_grad_norm_(model.parameters(), self.spec.max_grad_norm)
        return loss


def _choose_for_owner(
    records: MapStyle, fraction: float | None, job: Job, history: SplitHistory
) -> Mask:
    # Simulated guests split the owner's training records again, under other hashes.
    known = Identities.of(records, job, party="/owner")
    count = len(records)
    if known and count > 1 and splits_by_content(job):
        default = min(VALIDATION_FRACTION, MAX_VALIDATION_RECORDS / count)
        is_held_S = choose_untrained(known, default if fraction is None else fraction, history)
    else:
        groups = known.first_S.tolist() if known else range(count)
        is_held_S = np.isin(np.arange(count), [*held_out_records(groups, fraction)])
        if known:
            is_held_S &= ~known.samples.are_in(history.earlier.trained)
    if not is_held_S.any():
        raise JobError(
            "The model has been trained on all of the owner's records that could be held out. Add "
            "new records, or name another file in `task.validation`."
        )
    record_split(history, known, is_held_S, private_fraction=1.0)  # It sets no limit for guests.
    return is_held_S


def read_chat_records(
    names: str | list[str], spec: LanguageModelSpec, root: str, signature: Signature
) -> list[list[Example]]:
    """Tokenize files with the federation's chat template, and return each record's examples."""
    reader = _reader(spec, root, names)
    reader.template_options = signature.template_options
    records = reader.by_record()
    if reader.has_conversations and not signature.is_chat:
        raise JobError(
            f"{names} has conversations, but this federation trains on plain texts. Give each "
            "record a `text` instead."
        )
    for number, note in reader.notes:
        warn(reader.files[number or 0], [note])
    return records


def _reader(spec: LanguageModelSpec, root: str, names: str | list[str]) -> ChatReader:
    tokenizer = load_base_tokenizer(spec, root)
    model = locate(spec, root)
    add_processor_template(tokenizer, *model)
    check_options(tokenizer, spec.template_options)
    return ChatReader(
        files_of(DataSource.of(names, root).read_as(spec.encoding)) if names else (),
        tokenizer,
        max_length(spec, root),
        spec.chat_options,
        stop_token_ids(*model),
        spec.template_options,
    )


def _examples(records: MapStyle, indices: Sequence[int]) -> list[Example]:
    return [example for index in indices for example in records[index]]
