"""The options of `coterie finetune` that choose rewards, a teacher or tools."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

import typer

from coterie.cli.option_groups import MAX_NEW_TOKENS_FLAGS


@dataclass(frozen=True)
class ObjectiveOptions:
    """Options that become the section `task.grpo` or `task.distillation`."""

    rewards: Annotated[
        list[str] | None,
        typer.Option(
            "--reward",
            metavar="REWARD",
            help="Train with GRPO on a reward: `exact`, `number`, `regex:PATTERN`, `schema:FILE`, "
            "or a function such as `rewards.py:score`. Repeat it to sum several.",
        ),
    ] = None
    reward_weights: Annotated[
        list[float] | None,
        typer.Option(
            "--reward-weight",
            metavar="FACTOR",
            help="The factor of a reward in the sum. Repeat it for each reward, in their order.",
        ),
    ] = None
    teacher: Annotated[
        str | None,
        typer.Option(
            metavar="MODEL",
            help="Distil a model with the same vocabulary, which scores the generated tokens.",
        ),
    ] = None
    teacher_bits: Annotated[
        int | None,
        typer.Option(metavar="32|16|8|4", help="Store the teacher's weights in this many bits."),
    ] = None
    tools: Annotated[
        list[str] | None,
        typer.Option(
            "--tool",
            metavar="FILE.py:NAME",
            help="A Python function that the model may call while it responds. It can be repeated.",
        ),
    ] = None
    call_timeout_s: Annotated[
        float | None,
        typer.Option(
            "--call-timeout",
            metavar="SECONDS",
            help="The time limit of one call of a reward or a tool.",
        ),
    ] = None
    call_threads: Annotated[
        int | None,
        typer.Option(metavar="N", min=1, help="Call rewards and tools in N threads."),
    ] = None
    group_size: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            min=1,
            help="The responses to each prompt. Defaults to 8 with rewards, and 1 with a teacher.",
        ),
    ] = None
    max_new_tokens: Annotated[
        int | None,
        typer.Option(
            *MAX_NEW_TOKENS_FLAGS,
            metavar="N",
            min=1,
            help="Cut generated responses off after N tokens. Defaults to 256.",
        ),
    ] = None
    temperature: Annotated[
        float | None,
        typer.Option(
            metavar="T", help="Sample GRPO's responses at this temperature. Defaults to 1."
        ),
    ] = None
    kl_penalty: Annotated[
        float | None,
        typer.Option(
            metavar="WEIGHT",
            help="Hold GRPO close to the model that it starts with, like TRL's `beta`. Defaults "
            "to 0.",
        ),
    ] = None
    skip_cut_off: Annotated[
        bool,
        typer.Option(
            "--skip-cut-off", help="Leave responses that were cut off out of GRPO's loss."
        ),
    ] = False
