"""The options of `coterie plan --model`, which plans a language model from its configuration."""

from __future__ import annotations

from dataclasses import dataclass, fields
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from coterie.cli.option_groups import MAX_LENGTH_FLAGS
from coterie.errors import JobError

if TYPE_CHECKING:
    from coterie.capacity.model_plan import ModelPlan


def _option(text: str, *names: str, **settings: Any) -> Any:
    return typer.Option(*names, help=text, **settings)


def _count(text: str, *flags: str) -> Any:
    return _option(text, *flags, metavar="N", min=1, max=1 << 20)


@dataclass(frozen=True, kw_only=True)
class ModelPlanOptions:
    model: Annotated[
        str | None,
        _option(
            "Plan for this model on the Hugging Face Hub or in a folder, instead of a job. No "
            "weights are downloaded.",
            metavar="NAME",
        ),
    ] = None
    agents: Annotated[
        int | None, _count("Plan for this many agents on this machine, instead of a cluster.")
    ] = None
    memory: Annotated[str | None, _option("The memory of each of them.", metavar="2GB")] = None
    stages: Annotated[int | None, _count("Split the model into this many stages.")] = None
    bits: Annotated[int | None, _count("Store frozen weights in 32, 16, 8 or 4 bits.")] = None
    full: Annotated[bool, _option("Train all weights instead of a LoRA adapter.", "--full")] = False
    batch: Annotated[int | None, _count("The examples in one step. Defaults to 8.")] = None
    tokens: Annotated[
        int | None,
        _count(
            "The tokens of an example or a conversation. Defaults to 256, or 1024 for serving.",
            *MAX_LENGTH_FLAGS,
        ),
    ] = None

    def given(self, *names: str) -> str:
        """Return the first of these options that was given, or of all if none are named."""
        names = names or tuple(each.name for each in fields(ModelPlanOptions))
        flag = next((f"--{name}" for name in names if getattr(self, name)), "")
        return MAX_LENGTH_FLAGS[0] if flag in MAX_LENGTH_FLAGS else flag


def plan_model(options: ModelPlanOptions, cluster: Path | None, serves: bool) -> ModelPlan:
    """Check the options, and plan with them."""
    from coterie.launch.model_plan import ModelPlanSettings, plan_for_model

    _check(options, cluster is not None, serves)
    values = {each.name: getattr(options, each.name) for each in fields(ModelPlanOptions)}
    return plan_for_model(ModelPlanSettings(**values), cluster, serves)


def _check(options: ModelPlanOptions, has_cluster: bool, serves: bool) -> None:
    if not options.model:
        raise JobError(f"{options.given()} applies only to a language model. Add --model NAME.")
    if options.bits not in (None, 32, 16, 8, 4):
        raise JobError(f"--bits is {options.bits}. Use 32, 16, 8 or 4.")
    conflicts = {
        "--cluster": has_cluster and options.given("agents", "memory"),
        "--serve": serves and options.given("full", "batch"),
        "--full": options.full and options.given("bits"),
    }
    for name, other in conflicts.items():
        if other:
            raise JobError(f"{name} cannot be combined with {other}. Remove one of them.")
