"""Checks and describes the data of `coterie finetune` with preferences, rewards or a teacher."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

from coterie.config.language_model import LanguageModelSpec
from coterie.errors import JobError
from coterie.llm.chat.escaped_text import encode
from coterie.llm.chat.template_options import Options
from coterie.llm.post_training.built_in_rewards import built_in, is_built_in
from coterie.llm.post_training.episodes import Dialogue, Episode
from coterie.llm.post_training.prompts import Prompt
from coterie.llm.post_training.user_code import RESUME, split_reference
from coterie.llm.post_training.user_functions import UserFunctions
from coterie.llm.post_training.user_process import RewardError
from coterie.llm.training_data.example_text import Part, example_parts
from coterie.llm.training_data.record_parser import note_places
from coterie.tasks.post_training import PostTrainingData

TRIAL_RESPONSE = "I do not know."


class CheckedData(NamedTuple):
    """What the command needs to know about a job's pairs or prompts."""

    num_train: int
    description: list[str]
    notes: tuple[str, ...]
    example: list[Part]
    rejected: list[Part]  # the other side of the first pair
    template_options: Options


def check_data(spec: LanguageModelSpec, root: Path) -> CheckedData:
    """Read the data, and check what can be checked without running the user's functions."""
    for name in spec.grpo.rewards if spec.grpo else ():
        (built_in if is_built_in(name) else split_reference)(name, root)
    for name in spec.online.tools if spec.online else ():
        split_reference(name, root)
    # Without their schemas, a record that lists tools would be refused.
    read = spec.model_copy(update={"ignore": [*spec.ignore, "tools"]})
    data = PostTrainingData.load(read if spec.online and spec.online.tools else spec, root)
    if spec.distillation:
        from coterie.split.post_training.teacher import TeacherModel

        TeacherModel.of(spec, root, data.max_length)
    return _described(spec, data)


def _described(spec: LanguageModelSpec, data: PostTrainingData) -> CheckedData:
    rewards = spec.grpo.rewards if spec.grpo else []
    train = data.records.train
    num_held_out = len(data.records.validation)
    counts = f"{len(train):,} for training and {num_held_out:,} for validation."
    if spec.dpo:
        lines = [f"Objective: DPO. Pairs: {counts}"]
        example = train[0].chosen[0]
    else:
        lines, example = (
            [f"Objective: {_objective(spec)}. Prompts: {counts}"],
            Episode(train[0], None).example(),
        )
    lines += data.records.description
    parts = example_parts(data.tokenizer, example)
    records = data.records
    rejected = example_parts(data.tokenizer, train[0].rejected[0]) if spec.dpo else []
    notes = (*records.notes, *(_note_solutions(train) if "exact" in rewards else ()))
    return CheckedData(len(train), lines, notes, parts, rejected, records.template_options)


def check_functions(spec: LanguageModelSpec, root: Path) -> tuple[list[str], CheckedData | None]:
    """Load the rewards and tools, call each reward once, and describe the values that it returns.

    The rewards judge two responses to the first prompt. Tools may have effects, so none is called.
    The data is described again, because the prompts now include the tools.
    """
    if spec.online is None or not spec.online.functions:
        return [], None
    try:
        with closing(UserFunctions(spec.online, root)) as functions:
            tools = functions.tool_schemas()
            data = PostTrainingData.load(spec, root, tools)
            if spec.grpo is None:
                return [], _described(spec, data)
            dialogue = Dialogue(data.tokenizer, data.end_tokens, spec.grpo, data.max_length, tools)
            prompt = data.records.train[0]
            texts = ["42" if prompt.answer is None else str(prompt.answer), TRIAL_RESPONSE]
            episodes = [Episode(prompt, None) for _ in texts]
            for episode, text in zip(episodes, texts, strict=True):
                tokens = [*encode(data.tokenizer, text), *sorted(data.end_tokens)[:1]]
                dialogue.add_turn(episode, tokens, [0.0] * len(tokens))
            scores = functions.score(episodes)
    except RewardError as error:
        raise JobError(str(error).replace(RESUME, "Correct the function.")) from None
    if scores.late:
        raise JobError(
            f"The reward {scores.late[0]} exceeded the time limit for two responses. Raise "
            "--call-timeout, or correct the function."
        )
    answer = texts[0] if len(texts[0]) <= 40 else f"{texts[0][:20]} ... {texts[0][-15:]}"
    lines = [f"Rewards of the responses {answer!r} and {texts[1]!r} to {prompt.place}:"]
    for name, values in scores.parts.items():
        lines.append(f"  {name}: {' and '.join('None' if v is None else f'{v:g}' for v in values)}")
    return lines, _described(spec, data)


def _note_solutions(prompts: Sequence[Prompt]) -> list[str]:
    marks = ("\n####", "\\boxed")
    places = [p.place for p in prompts if any(str(p.answer).find(mark) > 1 for mark in marks)]
    text = (
        "The reward `exact` needs a response to equal the whole answer. Use --reward number to "
        "compare only the results, because these answers look like worked solutions"
    )
    return note_places(text, places)


def _objective(spec: LanguageModelSpec) -> str:
    if spec.distillation:
        return f"distillation from {spec.distillation.teacher}"
    assert spec.grpo is not None
    return f"GRPO with {spec.grpo.group_size} responses to each prompt"
