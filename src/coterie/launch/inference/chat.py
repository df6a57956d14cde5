"""Opens a conversation with a language model, for `coterie chat` and `coterie.generate`."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from coterie.errors import JobError
from coterie.launch.inference.on_agents import SplitModel, print_change, print_plan
from coterie.launch.inference.placement import Placement, PlacementRules, choose_placement
from coterie.launch.inference.settings import PlacementSettings
from coterie.machine.compute.devices import announce_device

if TYPE_CHECKING:
    from coterie.llm.generation.request import Sampling
    from coterie.model_split import SplitPlan
    from coterie.serving.loading.source import Source
    from coterie.serving.models.conversation import Conversation
    from coterie.serving.models.language_model import LanguageModel

MAX_TOKENS = 1024
PREDICTION_KEYS = frozenset({"chat_template", "columns"})


@dataclass(frozen=True)
class ChatSettings(PlacementSettings):
    """Also says how responses are generated."""

    system: str = ""
    temperature: float = 0.0
    max_tokens: int | None = None
    seed: int | None = None

    def place(self, source: Source) -> Placement:
        """Choose where the model runs."""
        return choose_placement(source, self, PlacementRules(keeps_headroom=bool(self.bits)))

    def sampling_for(self, model: LanguageModel) -> Sampling:
        """Return the sampling parameters for one response, such as its temperature and seed."""
        seed = {} if self.seed is None else {"seed": self.seed}
        return model.sampling(temperature=self.temperature, **seed)

    def max_tokens_for(self, model: LanguageModel) -> int:
        """Return the maximum length of a response."""
        return self.max_tokens or model.max_tokens or MAX_TOKENS


@contextmanager
def open_conversation(
    source: str, options: ChatSettings, runs: Path, has_one_response: bool = False
) -> Iterator[Conversation]:
    """Load the model in this process or on agents, and start a conversation."""
    options.check()
    if ignored := options.use_keys.keys() & PREDICTION_KEYS:
        raise JobError(
            f"`{min(ignored)}` applies to predictions, not to chats. Remove it from --use."
        )
    from coterie.serving.loading.source import Source
    from coterie.serving.models.conversation import Conversation
    from coterie.serving.models.language_model import LanguageModel

    found = Source.find(source, runs)
    placement = options.place(found)

    def explain_unused_agents(plan: SplitPlan) -> None:
        if len(plan.stages) < placement.num_local:
            print_plan(plan)

    if placement.route == "split":
        announce_device(options.device, placement.num_local)
        split = SplitModel(found, options, 1, options.use_keys, runs)
        with split.running(placement.num_local, print_change, explain_unused_agents):
            yield Conversation.start(split.model, options.system)
    else:
        opened = options.with_draft(options.open_model(source, runs), runs)
        is_simple = has_one_response and not (options.draft or options.context)
        if is_simple and isinstance(opened, LanguageModel):
            opened.expect_few_tokens(options.max_tokens_for(opened))
        yield Conversation.start(opened, options.system, options.speculation, options.context)
