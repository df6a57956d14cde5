"""Responds to the prompts of a batch job, and to the requests of an OpenAI batch file."""

from __future__ import annotations

import asyncio
import json
from contextlib import aclosing
from dataclasses import replace
from typing import Any

from coterie.data.samples.arrays import as_objects
from coterie.errors import CoterieError, JobError, Unavailable
from coterie.llm.chat.history import checked_history
from coterie.llm.chat.image_parts import data_url, images_of
from coterie.llm.constraints.rules import OutputRules
from coterie.llm.generation.request import Request
from coterie.serving.async_engine import AsyncEngine
from coterie.serving.batch.messages import CHAT, FINISH_REASON, REQUEST, Order
from coterie.serving.batching import Stalled
from coterie.serving.inputs.preprocessing import as_text
from coterie.serving.models.language_model import LanguageModel
from coterie.serving.models.model import Arrays
from coterie.serving.models.torch_model import OUTPUT
from coterie.tasks.datasets.data_signature import INPUT

MAX_RUNNING = 64
NUM_WAITING = 8  # These rows keep the engine full while the next ones travel.
MAX_WAIT_S = 120.0
RETRY_S = 0.5
ROW_SEEDS = 1 << 40  # Jobs with consecutive seeds must not share the seeds of their rows.


class Responder:
    """Gives each row to the model's engine, which batches all open rows token by token."""

    def __init__(self, model: Any, order: Order, num_replicas: int) -> None:
        self._model = model
        self._order = order
        self._engine: AsyncEngine | None = None
        options = {"has_one_client": True, "num_replicas": num_replicas}
        self._generates = isinstance(model, LanguageModel) and order.generates
        if self._generates and not model.start_engine(MAX_RUNNING, **options):
            self._engine = AsyncEngine(model, MAX_WAIT_S, lambda is_hung: None)
        is_greedy = not order.sampling and order.schema is None
        if not (is_greedy or self._engine):
            raise JobError(
                f"{model.name} is not a language model that can chat. Remove --temperature, "
                "--top-p and --schema."
            )
        self._uses_engine = bool(self._engine) and not (is_greedy and model.needs_generate)
        self.num_streams = self._uses_engine * (MAX_RUNNING + NUM_WAITING)

    def close(self) -> None:
        if self._engine:
            self._engine.close()

    def accepts(self, inputs: Arrays) -> bool:
        return CHAT in inputs or REQUEST in inputs or (INPUT in inputs and self._generates)

    async def respond(self, start: int, inputs: Arrays) -> list[Arrays | str]:
        """Return the outputs or the error of each row."""
        [(kind, cells)] = inputs.items()
        return await asyncio.gather(*(self._try(kind, *row) for row in enumerate(cells, start)))

    async def _try(self, kind: str, position: int, cell: Any) -> Arrays | str:
        seed = (self._order.seed * ROW_SEEDS + position) % (1 << 63)
        while True:
            try:
                fields = await (self._call_api if kind == REQUEST else self._generate)(cell, seed)
            except Stalled:
                raise
            except Unavailable:
                if failure := getattr(self._model.engine, "failure", None):
                    raise failure from None
                await asyncio.sleep(RETRY_S)
            except (CoterieError, RuntimeError) as error:
                return str(error)
            else:
                return {name: as_objects([value]) for name, value in fields.items()}

    async def _generate(self, cell: Any, seed: int) -> dict[str, Any]:
        model, schema = self._model, self._order.schema
        request, is_chat = self._request(cell)
        sampling = model.sampling(**{"temperature": 0.0, **self._order.sampling}, seed=seed)
        request, reason = replace(model.greedy(request), sampling=sampling), None
        if schema is not None:
            markup = model.markup(request) if is_chat else None
            request = model.constrained(request, OutputRules(schema), markup)
        if self._engine and (self._uses_engine or request.images):
            async with aclosing(self._engine.generate({0: request})) as tokens:
                outputs = [output async for _, output in tokens]
            reason = outputs[-1].finish_reason
            if schema is None or not is_chat:
                parsed = model.parse(request, outputs)
            else:
                parsed = model.reader(request, is_json=True).read(outputs)
        else:
            (parsed,) = model.respond([request])
            reason = parsed.text.finish_reason
        text = parsed.text.removeprefix(" " * (is_chat and model.starts_with_space))
        has_thought = model.separates_reasoning and isinstance(cell, list)
        thought = {"reasoning": parsed.reasoning} if has_thought else {}
        return {OUTPUT: str(text), **thought, FINISH_REASON: reason}

    def _request(self, cell: Any) -> tuple[Request, bool]:
        """Return a row's request, and whether it has the chat template."""
        model = self._model
        if not isinstance(cell, list):
            return model.text_request(as_text(cell)), model.applies_template
        (messages, tools, text), files = json.loads(cell[0]), cell[1]
        messages = messages and checked_history(messages)
        for image in (images := images_of(messages)):
            image["url"] = data_url(files[image["url"]]) if image["url"] in files else image["url"]
        if messages and (messages[1:] or tools or images or model.applies_template):
            return model.chat_request(messages, tools), True
        # A model that continues texts also continues a single prompt.
        return self._request(messages[0]["content"] if messages else text)

    async def _call_api(self, cell: str, seed: int) -> dict[str, Any]:
        from coterie.serving.http.client_apis import LANGUAGE_ROUTES, ClientApis

        async def predict(model: Any, inputs: Arrays) -> Any:
            return model.predict(inputs)

        path, body = json.loads(cell)
        if path in LANGUAGE_ROUTES and body.get("seed") is None:
            body["seed"] = seed
        body = json.dumps(body | {"model": self._model.name}).encode()
        api = ClientApis(self._model, self._engine, predict)
        return {OUTPUT: bytes((await api.respond(path, body, lambda *_: None, None)).body).decode()}
