"""The data of a job that trains a language model on preferences, rewards or a teacher."""

from __future__ import annotations

import hashlib
import importlib
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from torch import Tensor

from coterie.config.language_model import OBJECTIVES, LanguageModelSpec
from coterie.data.pretrained.base_model import locate
from coterie.data.pretrained.chat_settings import add_processor_template, stop_token_ids
from coterie.errors import JobError
from coterie.llm.chat.chat_template import Tools, end_token_ids
from coterie.llm.chat.escaped_text import encode
from coterie.llm.chat.image_inputs import job_vision
from coterie.llm.models.model import load_base_tokenizer
from coterie.llm.post_training.built_in_rewards import check_answer, check_separators
from coterie.llm.post_training.episodes import Episode
from coterie.llm.post_training.pairs import Pairs, load_pairs
from coterie.llm.post_training.prompts import Prompt, Prompts, load_prompts
from coterie.llm.training_data.chat_examples import Example
from coterie.llm.training_data.chat_tokens import naming_place
from coterie.runs.signature import Signature
from coterie.tasks.building.references import resolve
from coterie.tasks.fine_tuning import TOKEN_INPUTS, max_length

TOOL_RESULT_TOKENS = 1024  # of an episode. The data does not show how long they will be.


@dataclass(frozen=True)
class PostTrainingData:
    """The pairs or the prompts of a job. Only the owner's machine reads them."""

    records: Any  # `Pairs` or `Prompts`
    tokenizer: Any
    end_tokens: frozenset[int]
    max_length: int

    @classmethod
    def load(
        cls, spec: LanguageModelSpec, root: str | Path, tools: Tools = None
    ) -> PostTrainingData:
        """Read and tokenize the data, or raise JobError if the objective cannot use it."""
        tokenizer = load_base_tokenizer(spec, root)
        model = locate(spec, root)
        add_processor_template(tokenizer, *model)
        length = max_length(spec, root)
        stop_ids = stop_token_ids(*model)
        has_vision = job_vision(spec, root) is not None
        records: Pairs | Prompts
        if spec.dpo:
            records = load_pairs(spec, root, tokenizer, length, stop_ids, has_vision)
        else:
            records = load_prompts(spec, root, tokenizer, length, tools, has_vision)
            for name in spec.grpo.rewards if spec.grpo else ():
                check_answers(name, [*records.train, *records.validation])
            if spec.online and spec.max_length is None:
                longest = max(len(each.tokens) for each in (*records.train, *records.validation))
                num_result_tokens = TOOL_RESULT_TOKENS if spec.online.tools else 0
                length = min(length, longest + spec.online.max_new_tokens + num_result_tokens)
        return cls(records, tokenizer, frozenset({*stop_ids, *end_token_ids(tokenizer)}), length)

    @property
    def num_train(self) -> int:
        """The number of pairs or prompts for training."""
        return len(self.records.train)

    @property
    def examples_digest(self) -> str:
        """A hash of the tokens, which shows whether a resumed run has the same data."""
        digest = hashlib.sha256()
        for tokens in self._sequences(self.records.train):
            digest.update(tokens.tobytes())
        return digest.hexdigest()

    @property
    def signature(self) -> Signature:
        """What commands need to know to use the trained model."""
        is_chat = bool(self.tokenizer.chat_template)
        options = dict(self.records.template_options)
        return Signature(inputs=TOKEN_INPUTS, is_chat=is_chat, template_options=options)

    def held_out_examples(self, num: int) -> list[Example]:
        """Return the first held-out prompts, each with its chosen response or its answer."""
        if isinstance(self.records, Pairs):
            return [pair.chosen[0] for pair in self.records.validation[:num]]
        examples = []
        for prompt in self.records.validation[:num]:
            answer = encode(self.tokenizer, "" if prompt.answer is None else str(prompt.answer))
            tokens = answer or [min(self.end_tokens, default=0)]
            examples.append(Episode(prompt, None, tokens, [True] * len(tokens)).example())
        return examples

    def check_tokens(self, num_embeddings: int) -> None:
        """Raise JobError if the data contains a token that the model has no embedding for."""
        everything = self._sequences([*self.records.train, *self.records.validation])
        if (largest := max(each.max() for each in everything)) >= num_embeddings:
            raise JobError(
                f"The data contains the token {largest}, but the model has only {num_embeddings} "
                "embeddings. Use the tokenizer that belongs to the model."
            )

    def _sequences(self, records: Sequence[Any]) -> Iterable[Any]:
        if isinstance(self.records, Prompts):
            return (np.array(each.tokens, np.int64) for each in records)
        return (each["input_ids"] for pair in records for side in pair for each in side)


def check_answers(reward: str, prompts: Sequence[Prompt]) -> None:
    """Raise JobError if a built-in reward cannot use the answer of one of the prompts."""
    for prompt in prompts:
        with naming_place(prompt.place):
            check_answer(reward, prompt.answer)
    if reward == "number":
        check_separators({prompt.place: prompt.answer for prompt in prompts})


def objective_loss(spec: LanguageModelSpec, root: str | Path) -> Callable[..., Tensor]:
    """Return the loss of a job's objective, with its settings bound."""
    settings = spec.objective
    assert settings is not None
    if settings.loss is not None:
        return partial(resolve(settings.loss, root), settings=settings, **settings.loss.kwargs)
    name = next(each for each in OBJECTIVES if getattr(spec, each))
    return partial(
        importlib.import_module(f"coterie.llm.objectives.{name}").loss, settings=settings
    )
