"""Loads the small model that drafts tokens for a larger one."""

from __future__ import annotations

from typing import Any

from coterie.errors import JobError
from coterie.llm.generation.speculation.draft_model import DraftModel
from coterie.serving.loading.load import load_trained
from coterie.serving.loading.load_engine import find_tokenizer, is_language_model
from coterie.serving.loading.source import Source

REMEDY = "Choose a smaller model of the same family, or remove --draft."


def load_draft(source: Source, tokenizer: Any, device: str | None = None) -> DraftModel:
    """Load a draft model for the model with this tokenizer, or raise `JobError` if it is unfit."""
    trained = load_trained(source, device=device)
    subject = f"The draft model {source.name}"
    if not is_language_model(trained.module):
        raise JobError(f"{subject} is not a causal language model. {REMEDY}")
    if (token := _first_difference(find_tokenizer(trained), tokenizer)) is not None:
        raise JobError(
            f"{subject} has another vocabulary than the main model: they differ at token {token}. "
            f"{REMEDY}"
        )
    if not (draft := DraftModel(trained.module)).can_rewind:
        raise JobError(
            f"{subject} has a cache that cannot drop rejected tokens. Choose a model with only "
            "attention layers, or remove --draft."
        )
    return draft


def _first_difference(first: Any, second: Any) -> int | None:
    """Compare two vocabularies without their added tokens, which fine-tuning often changes."""
    added = {*first.get_added_vocab().values(), *second.get_added_vocab().values()}
    different = first.get_vocab().items() ^ second.get_vocab().items()
    return min((token for _, token in different if token not in added), default=None)
