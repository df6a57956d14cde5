"""Opens a language model whose weights are on agents, for `coterie serve` and `coterie chat`."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import AbstractAsyncContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from numpy.typing import NDArray

from coterie.cluster.transport.control.port_forwarder import cancel_all
from coterie.cluster.workers.connected import Workers
from coterie.config.support import unsupported
from coterie.data.pretrained.loading import load_generation_config
from coterie.data.pretrained.weights import ModelSource
from coterie.errors import JobError
from coterie.llm.chat.chat_template import Message, Tools
from coterie.llm.chat.history import checked_history
from coterie.llm.chat.image_parts import images_of
from coterie.llm.generation.base_engine import chosen_context_tokens, end_tokens
from coterie.llm.generation.request import Limits, Request
from coterie.llm.models.skeleton import empty_model
from coterie.llm.quantization.quantized import check_bits, check_readable, quantization_of
from coterie.runs.signature import Signature
from coterie.serving.loading.load import TrainedModel
from coterie.serving.loading.load_engine import find_tokenizer
from coterie.serving.loading.open import merged_use
from coterie.serving.loading.source import Source
from coterie.serving.models.language_model import LanguageModel
from coterie.serving.models.model import Arrays
from coterie.serving.replacing import NewerModels
from coterie.serving.stages.generation_engine import StagedEngine
from coterie.serving.stages.generation_keeper import GenerationKeeper, SplitSettings
from coterie.serving.stages.generation_weights import GenerationWeights, base_source
from coterie.split.generation.check import check_generation

USE_KEYS = frozenset(
    {
        "chat_template",
        "columns",
        "max_tokens",
        "separate_reasoning",
        "template_options",
        "tokenizer",
    }
)

OpenWorkers = Callable[[], AbstractAsyncContextManager[Workers]]


@dataclass(frozen=True)
class SplitLanguageModel(LanguageModel):
    """A language model whose module has no weights, so that only its engine can compute."""

    def predict(self, inputs: Arrays) -> dict[str, NDArray[Any]]:
        if (requests := self.text_requests(inputs)) is None:
            raise JobError(unsupported("serve-split/logits"))
        return self.text_outputs(self.generate(requests))

    def chat_request(
        self,
        messages: Sequence[Message],
        tools: Tools = None,
        folder: Path | None = None,
        options: Mapping[str, Any] | None = None,
        continues: bool = False,
    ) -> Request:
        if images_of(checked_history(messages)):
            raise JobError(unsupported("serve-split/images"))
        return super().chat_request(messages, tools, None, options, continues)


class GenerationService:
    """A split model, and the thread whose event loop talks to its agents.

    Raises:
        JobError: If the source cannot be split.
    """

    def __init__(
        self,
        source: Source,
        step: str,
        use: Mapping[str, Any],
        max_running: int,
        context_tokens: int | None = None,
    ) -> None:
        base = base_source(source)
        check_readable(base.name, quantization_of(base.config), "split")
        check_generation(base)
        self._newer = NewerModels(
            partial(source.newest_version, step),
            partial(GenerationWeights.open, source, base, step),
        )
        self._weights = self._newer.open_newest()
        trained = TrainedModel(_outline(base), self._weights.version, source, Signature())
        self.model, self.engine = _describe(trained, use, max_running, context_tokens)

    @contextmanager
    def running(
        self, open_workers: OpenWorkers, settings: SplitSettings, follows_run: bool = False
    ) -> Iterator[GenerationKeeper]:
        """Start the agents, and yield once the model can generate or waits for other machines."""
        base = self._weights.model
        check_bits(base.name, quantization_of(base.config), settings.bits)
        started: Future[GenerationKeeper] = Future()
        loop = asyncio.new_event_loop()
        task = loop.create_task(self._keep(open_workers, settings, started))
        thread = threading.Thread(target=_run_to_end, args=(task,), daemon=True)
        thread.start()
        try:
            keeper = started.result()
            soon = loop.call_soon_threadsafe
            following = self._newer.replacing(self._weights, lambda new: soon(keeper.use, new))
            with following if follows_run else nullcontext():
                yield keeper
        finally:
            loop.call_soon_threadsafe(task.cancel)
            thread.join()
            loop.close()
        if self.engine.failure is not None:
            raise self.engine.failure

    async def _keep(
        self, open_workers: OpenWorkers, settings: SplitSettings, started: Future[GenerationKeeper]
    ) -> None:
        try:
            async with open_workers() as workers:
                keeper = GenerationKeeper(workers, self.engine, self._weights, settings)
                async with keeper.running() as keeping:
                    started.set_result(keeper)
                    await keeping
        except asyncio.CancelledError:
            self.engine.pipelines = ()
        except Exception as error:
            self.engine.failure = error
            if started.done():
                started.result().on_state()
            else:
                started.set_exception(error)


def _run_to_end(task: asyncio.Task[None]) -> None:
    """Run a task, and then end the others on its loop, which a late `cancel` cannot interrupt."""
    loop = task.get_loop()
    loop.run_until_complete(task)
    loop.run_until_complete(cancel_all(*asyncio.all_tasks(loop)))


def _outline(base: ModelSource) -> Any:
    """Return the model on the meta device, with its generation config."""
    module = empty_model(base)
    load_generation_config(module, base.name, base.commit)
    return module


def _describe(
    trained: TrainedModel, changes: Mapping[str, Any], max_running: int, context_tokens: int | None
) -> tuple[SplitLanguageModel, StagedEngine]:
    use = merged_use(trained.source.spec, changes)
    if others := changes.keys() - USE_KEYS:
        raise JobError(unsupported("serve-split/use", f"`{min(others)}`"))
    module: Any = trained.module
    tokenizer = find_tokenizer(trained, use.tokenizer, use.template_options)
    config = module.config.get_text_config()
    limits = Limits(chosen_context_tokens(config, context_tokens), config.vocab_size)
    engine = StagedEngine(
        tokenizer, end_tokens(module.generation_config, tokenizer), limits, max_running
    )
    model = SplitLanguageModel(
        trained.source.name,
        trained.version,
        module,
        tokenizer,
        max_tokens=use.max_tokens,
        columns=tuple(use.columns or ()),
        applies_template=bool(tokenizer.chat_template)
        if use.chat_template is None
        else use.chat_template,
        separates_reasoning=use.separate_reasoning,
        _engine=[engine],
    )
    return model, engine
