"""The settings with which a trained model is opened. The commands declare them as options."""

from __future__ import annotations

from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

from coterie.errors import JobError
from coterie.machine.compute.memory_limit import parse_size

if TYPE_CHECKING:
    from coterie.serving.loading.open import OpenedModel

MAX_STAGES = 10  # The planner considers no more.
DRAFT_NEEDS_LANGUAGE_MODEL = "--draft needs a causal language model, which {} is not. Remove it."

Model = TypeVar("Model", bound="OpenedModel")


@dataclass(frozen=True)
class ModelSettings:
    """Selects the weights, the model class, the device and the preprocessing."""

    step: str = "best"
    model: str = ""
    device: str = ""
    use: list[str] | None = None

    @property
    def use_keys(self) -> dict[str, Any]:
        """The settings that `--use` gives."""
        from coterie.config.overrides import with_overrides

        return with_overrides({}, self.use or (), "--use")

    def open_model(self, source: str, runs: Path) -> OpenedModel:
        """Load the trained model together with its preprocessing."""
        from coterie.machine.compute.devices import announce_device
        from coterie.serving.loading.open import open_model

        announce_device(self.device)
        return open_model(
            source,
            self.step,
            model=self.model or None,
            device=self.device or None,
            use=self.use_keys,
            runs=runs,
            bits=getattr(self, "bits", None),  # Only the commands that generate have this option.
        )


@dataclass(frozen=True)
class PlacementSettings(ModelSettings):
    """Also says in how many processes, and in how many bits, the model is held."""

    agents: int | None = None
    memory: str | None = None
    stages: str = ""
    bits: int | None = None
    speculation: bool = True
    draft: str = ""
    context: int | None = None

    def check(self) -> None:
        """Raise JobError for invalid options."""
        if self.draft and not self.speculation:
            raise JobError("A draft model needs speculation. Remove --draft or --no-speculation.")
        if self.bits not in (None, 32, 16, 8, 4):
            raise JobError(f"--bits must be 32, 16, 8 or 4, but it is {self.bits}.")
        num_needed = self.num_stages or 1
        if self.agents is not None and self.agents < num_needed and not getattr(self, "listen", ""):
            raise JobError(
                f"--agents {self.agents} is too few, because each stage needs an agent. Set it to "
                f"{num_needed} or more."
            )

    def with_draft(self, model: Model, runs: Path) -> Model:
        """Give a language model the draft model that `--draft` names, if any."""
        if not self.draft:
            return model
        from coterie.serving.loading.load_draft import load_draft
        from coterie.serving.loading.source import Source
        from coterie.serving.models.language_model import LanguageModel

        if not isinstance(model, LanguageModel):
            raise JobError(DRAFT_NEEDS_LANGUAGE_MODEL.format(model.name))
        draft = load_draft(Source.find(self.draft, runs), model.tokenizer, self.device or None)
        return replace(model, draft=draft)

    @property
    def has_agents(self) -> bool:
        """Whether an option is set that only the agents of a language model support."""
        return (self.agents, self.memory_bytes) != (None, None)

    @property
    def memory_bytes(self) -> int | None:
        """The memory limit of each local agent."""
        return None if self.memory is None else parse_size(self.memory)

    @property
    def num_stages(self) -> int | None:
        """The number of pipeline stages, or None to choose it from measured times."""
        if not self.stages:
            return 1
        if self.stages == "auto":
            return None
        if not self.stages.isdecimal() or not 1 <= int(self.stages) <= MAX_STAGES:
            raise JobError(
                f"--stages must be auto or a number from 1 to {MAX_STAGES}, but it is "
                f"{self.stages!r}."
            )
        return int(self.stages)
