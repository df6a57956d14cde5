"""Scores a language model on each record of a file, by a loss, preferences, rewards or a teacher.

Shape suffixes: L labels of an example, K tokens that are scored at each, V the vocabulary.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from coterie.config.language_model import LanguageModelSpec
from coterie.config.post_training import CUT_OFF
from coterie.config.task_specs import TEST_LOSS
from coterie.data.files.sources import DataSource
from coterie.data.progress import progress
from coterie.errors import JobError
from coterie.llm.generation.request import Request, Sampling
from coterie.llm.post_training.episodes import Dialogue, Episode
from coterie.llm.post_training.pair_scores import loss_inputs, pair_scores
from coterie.llm.post_training.pairs import load_pairs
from coterie.llm.post_training.prompts import load_prompts
from coterie.llm.post_training.user_functions import UserFunctions
from coterie.llm.training.attention import row_arguments
from coterie.llm.training.deferred_head import label_logits
from coterie.llm.training.loss import example_losses
from coterie.llm.training.packing import MicroBatch
from coterie.llm.training_data.chat_examples import IGNORED, Example, tokenize_file
from coterie.machine.dependencies.torch_modules import device_of, eval_mode
from coterie.runs.comparison import RecordScores
from coterie.serving.models.language_model import LanguageModel
from coterie.split.post_training.teacher import check_vocabulary
from coterie.tasks.post_training import check_answers, objective_loss

NUM_TOGETHER = 64  # prompts that are responded to and scored at once


class Measured(NamedTuple):
    """What one model has scored. Two models can be compared if their `keys` are equal."""

    scores: RecordScores
    keys: Sequence[Hashable]
    notes: Sequence[str]
    episodes: Sequence[Episode] = ()


@dataclass
class Objective:
    """Measures the loss on the responses in the data. Subclasses measure other objectives."""

    spec: LanguageModelSpec
    root: str
    data: DataSource
    noun = "examples"

    def measure(self, model: LanguageModel, max_length: int) -> Measured:
        """Read the data with a model's tokenizer, and score the model on each record."""
        options = self.spec.chat_options
        options = options if options.has_former_prompts else replace(options, vision=model.vision)
        given = model.tokenizer, max_length, options, model.end_tokens
        examples, notes = tokenize_file(self.data, *given)
        scores = example_losses(model.module, examples, options.vision)
        return Measured(scores, [*map(_labels, examples)], notes)


@dataclass
class Preferences(Objective):
    """Measures DPO's metrics against the model from which the run has started."""

    reference: nn.Module | None  # which is freed once it has scored the pairs
    _inputs: dict[Hashable, dict[str, Tensor]] = field(default_factory=dict)
    noun = "pairs"

    def measure(self, model: LanguageModel, max_length: int) -> Measured:
        assert self.spec.dpo is not None
        given = model.tokenizer, max_length, model.end_tokens, model.vision is not None
        read = load_pairs(self.spec, self.root, *given, self.data)
        pairs = read.validation
        keys = [tuple(e["input_ids"].tobytes() for side in pair for e in side) for pair in pairs]
        examples = [[*pair.chosen, *pair.rejected] for pair in pairs]
        if self.reference is not None:
            found = zip(keys, pairs, _logprobs(self.reference, examples), strict=True)
            self._inputs = {key: loss_inputs(pair, each) for key, pair, each in found}
            self.reference = None
        if not self._inputs.keys() >= {*keys}:
            raise JobError(
                f"{model.name} reads the pairs as other tokens than the run of DPO, so their "
                "preferences cannot be compared. Evaluate it alone, or compare them with --reward."
            )
        logprobs = [*_logprobs(model.module, examples)]
        inputs = [self._inputs[key] for key in keys]
        scores = pair_scores(logprobs, inputs, self.spec.dpo, objective_loss(self.spec, self.root))
        return Measured(scores, keys, read.notes)


@dataclass
class Rewards(Objective):
    """Generates a greedy response to each prompt, as a run's evaluations do, and rewards it."""

    functions: UserFunctions
    noun = "prompts"

    def measure(self, model: LanguageModel, max_length: int) -> Measured:
        assert self.spec.online is not None
        tools = self.functions.tool_schemas()
        given = model.tokenizer, max_length, tools, model.vision is not None
        read = load_prompts(self.spec, self.root, *given, self.data)
        for name in self.spec.grpo.rewards if self.spec.grpo else ():
            check_answers(name, read.validation)
        dialogue = Dialogue(model.tokenizer, model.end_tokens, self.spec.online, max_length, tools)
        episodes = [Episode(prompt, seed=None) for prompt in read.validation]
        notes = [*read.notes]
        rows: list[dict[str, float | None]] = []
        with progress(f"Evaluating {model.name}", len(episodes)) as advance:
            for start in range(0, len(episodes), NUM_TOGETHER):
                part = episodes[start : start + NUM_TOGETHER]
                notes += self._respond(model, dialogue, part)
                rows += self.judge(model, part, notes)
                advance(len(part))
        values = {name: [row[name] for row in rows] for name in rows[0]}
        lengths = [len(each.logprobs) for each in episodes]
        values[CUT_OFF] = [float(each.is_cut_off) for each in episodes]
        values["response_tokens"] = [*lengths]
        scores = RecordScores(values, {TEST_LOSS: lengths})
        return Measured(scores, [each.prompt.place for each in episodes], notes, episodes)

    def judge(
        self, model: LanguageModel, episodes: Sequence[Episode], notes: list[str]
    ) -> list[dict[str, float | None]]:
        """Return the scores of each response, and add any warnings to `notes`."""
        scores = self.functions.score(episodes)
        notes += (f"The reward {name} has exceeded its time limit." for name in scores.late)
        values = scores.by_response
        return [dict(zip(values, row, strict=True)) for row in zip(*values.values(), strict=True)]

    def _respond(
        self, model: LanguageModel, dialogue: Dialogue, episodes: Sequence[Episode]
    ) -> Iterator[str]:
        """Alternate between the model and the tools, and yield the warnings about the tools."""
        greedy = Sampling(temperature=0)
        while unfinished := [each for each in episodes if not each.is_finished]:
            requests = [Request(tuple(e.all_tokens), greedy, dialogue.room(e)) for e in unfinished]
            for episode, outputs in zip(unfinished, model.run_requests(requests), strict=True):
                dialogue.add_turn(episode, [each.token for each in outputs], [0.0] * len(outputs))
            if calling := [each for each in unfinished if each.calls]:
                results, warnings = self.functions.call_tools(calling)
                yield from warnings
                for episode, own in zip(calling, results, strict=True):
                    dialogue.add_results(episode, own)


@dataclass
class Distillation(Rewards):
    """Measures the divergence from the run's teacher on the model's own responses."""

    teacher: nn.Module
    teacher_tokenizer: Any

    def judge(
        self, model: LanguageModel, episodes: Sequence[Episode], notes: list[str]
    ) -> list[dict[str, float | None]]:
        assert self.spec.distillation is not None
        check_vocabulary(self.spec.distillation.teacher, self.teacher_tokenizer, model.tokenizer)
        loss = objective_loss(self.spec, self.root)
        rows: list[dict[str, float | None]] = []
        for example in (each.example() for each in episodes):
            own_LV, teacher_LV = (_log_softmax(m, example) for m in (model.module, self.teacher))
            limit = min(own_LV.shape[1], teacher_LV.shape[1])  # Both may pad their vocabularies.
            top = teacher_LV[:, :limit].topk(min(self.spec.distillation.top_k, limit))
            summed = loss(own_LV.gather(1, top.indices), teacher_LK=top.values)
            rows.append({TEST_LOSS: float(summed) / len(own_LV)})
        return rows


def _labels(example: Example) -> bytes:
    return bytes(example["labels"][example["labels"] != IGNORED])


def _log_softmax(model: nn.Module, example: Example) -> Tensor:
    row = MicroBatch.of([example])
    device = device_of(model)
    arguments = row_arguments(row.tokens_T.to(device), row.lengths)
    # Positions count from the end, because prompt tuning puts virtual tokens before the row.
    positions_L = (row.positions_L - len(row.tokens_T)).to(device)
    with eval_mode(model):
        return label_logits(model, arguments, positions_L)[0].float().log_softmax(1)


def _logprobs(model: nn.Module, pairs: Sequence[Sequence[Example]]) -> Iterator[Tensor]:
    """Yield the log-probabilities of the labels of each pair."""
    with progress("Scoring the pairs", len(pairs)) as advance:
        for examples in pairs:
            parts = []
            for example in examples:
                logprobs_LV = _log_softmax(model, example)
                labels_L = MicroBatch.of([example]).labels_L.to(logprobs_LV.device)
                parts.append(logprobs_LV.gather(1, labels_L[:, None])[:, 0])
            yield torch.cat(parts).cpu()
            advance(1)
