"""Reads the data of a new fine-tuning, to fill in the keys of its job that depend on it."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import numpy as np

from coterie.config.language_model import LanguageModelSpec
from coterie.data.samples.split_record import following
from coterie.errors import JobError
from coterie.llm.chat.chat_template import PLAIN_RESPONSE, QUESTION, ChatTemplate, end_token_ids
from coterie.llm.chat.escaped_text import encode
from coterie.llm.models.model import load_base_tokenizer
from coterie.llm.training_data.chat_examples import IGNORED, Example, load_job_examples
from coterie.tasks.fine_tuning import fitted_to_examples, max_length


def fitted_to_data(spec: LanguageModelSpec, root: str, has_guests: bool) -> LanguageModelSpec:
    """Return the section with its longest example and its new tokens. Agents reuse the cache."""
    if spec.chat_options.data_version < 5 or (spec.max_length and spec.lora is None):
        return spec
    tokenizer = None
    examples = []
    # Only the agents may have the files. They report bad ones, and tokens that were missed here.
    with suppress(JobError), following(None):
        tokenizer = load_base_tokenizer(spec, root)
        if has_guests and tokenizer.chat_template:
            examples.append(_template_example(tokenizer))
        if spec.train:
            data = load_job_examples(spec, root, tokenizer, max_length(spec, root))
            examples += [*data.train, *data.validation]
    return fitted_to_examples(spec, root, tokenizer, examples) if examples else spec


def _template_example(tokenizer: Any) -> Example:
    """Return an example with the tokens that the chat template gives every guest."""
    text = ChatTemplate(tokenizer).probe([QUESTION, PLAIN_RESPONSE])
    ids = np.array(encode(tokenizer, text), np.int64)
    is_end = np.isin(ids, [*end_token_ids(tokenizer)])
    return Example(input_ids=ids, labels=np.where(is_end, ids, IGNORED))
