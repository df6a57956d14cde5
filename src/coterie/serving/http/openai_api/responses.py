"""Writes a response in the form of the Responses API."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from typing import TYPE_CHECKING

from coterie.serving.http.generation.blocks import Block, BlockWriter
from coterie.serving.http.generation.choices import chat_choices
from coterie.serving.http.generation.writer import Identity
from coterie.serving.http.openai_api.responses_request import ResponsesParameters
from coterie.serving.http.parameters import Json

if TYPE_CHECKING:
    from coterie.serving.models.language_model import LanguageModel

ID_PREFIXES = {"reasoning": "rs", "text": "msg", "call": "fc"}
TEXT_EVENTS = {
    "reasoning": "reasoning_text",
    "text": "output_text",
    "call": "function_call_arguments",
}


class ResponsesWriter(BlockWriter):
    """A response whose output has an item for each thought, text and call."""

    def __init__(
        self, parameters: ResponsesParameters, model: LanguageModel, identity: Identity
    ) -> None:
        (choice,) = chat_choices(parameters.chat(), model, identity.seed)
        super().__init__(choice, identity, parameters.stream)
        self._parameters = parameters
        self._model_name = model.name
        self._called_fields = parameters.called_fields()
        self._sequence_numbers = itertools.count()

    def encode(self, value: Json) -> bytes:
        return super().encode({**value, "sequence_number": next(self._sequence_numbers)})

    def opening(self) -> Iterator[Json]:
        for kind in ("response.created", "response.in_progress"):
            yield {"type": kind, "response": self._head()}

    def start(self, block: Block) -> Iterator[Json]:
        item = self._item(block) | {"status": "in_progress"}
        item |= {} if block.kind == "call" else {"content": []}
        yield {"type": "response.output_item.added", "output_index": block.index, "item": item}
        if block.kind != "call":
            yield self._event("content_part.added", block, part=_part(block))

    def extend(self, block: Block, piece: str) -> Iterator[Json]:
        yield self._text_event("delta", block, delta=piece)

    def finish(self, block: Block) -> Iterator[Json]:
        item = self._item(block)
        if block.kind == "call":
            yield self._text_event("done", block, name=item["name"], arguments=block.text)
        else:
            yield self._text_event("done", block, text=block.text)
            yield self._event("content_part.done", block, part=_part(block))
        yield {"type": "response.output_item.done", "output_index": block.index, "item": item}

    def closing(self) -> Iterator[Json]:
        response = self.whole()
        yield {"type": f"response.{response['status']}", "response": response}

    def whole(self) -> Json:
        is_cut_off = self.choice.finish_reason == "length"
        num_input = len(self.choice.request.prompt)
        num_output = len(self.choice.outputs)
        return self._head() | {
            "status": "incomplete" if is_cut_off else "completed",
            "incomplete_details": {"reason": "max_output_tokens"} if is_cut_off else None,
            "output": [self._item(block) for block in self.blocks if not block.is_broken_call],
            "usage": {
                "input_tokens": num_input,
                # The true numbers would reveal the prompts of other clients.
                "input_tokens_details": {"cached_tokens": 0, "cache_write_tokens": 0},
                "output_tokens": num_output,
                "output_tokens_details": {"reasoning_tokens": self.choice.num_reasoning_tokens},
                "total_tokens": num_input + num_output,
            },
        }

    def _head(self) -> Json:
        given = self._parameters
        sampling = self.choice.request.sampling
        echoed = {"instructions", "max_output_tokens", "metadata", "reasoning"}
        return {
            "id": f"resp_{self.identity.id}",
            "object": "response",
            "created_at": self.identity.created,
            "model": self._model_name,
            "status": "in_progress",
            "output": [],
            **dict.fromkeys(("error", "incomplete_details", "previous_response_id", "usage")),
            **given.model_dump(include={*echoed, "tools", "tool_choice", "parallel_tool_calls"}),
            "text": {"format": {"type": "text"}, **given.text},
            "temperature": sampling.temperature,
            "top_p": sampling.top_p,
            "truncation": "disabled",
            "store": False,
        }

    def _item(self, block: Block) -> Json:
        status = "completed" if block.is_complete else "incomplete"
        item = {"id": self._item_id(block), "status": status}
        if block.kind == "reasoning":
            return {**item, "type": "reasoning", "summary": [], "content": [_part(block)]}
        if block.kind == "text":
            return {**item, "type": "message", "role": "assistant", "content": [_part(block)]}
        return {
            **item,
            "type": "function_call",
            "call_id": self.identity.call_id(0, block.index),
            **self._called_fields[block.name],
            "arguments": block.text,
        }

    def _item_id(self, block: Block) -> str:
        return f"{ID_PREFIXES[block.kind]}_{self.identity.id}{block.index:04}"

    def _text_event(self, stage: str, block: Block, **fields: object) -> Json:
        event = self._event(f"{TEXT_EVENTS[block.kind]}.{stage}", block, **fields)
        return event | ({"logprobs": []} if block.kind == "text" else {})

    def _event(self, kind: str, block: Block, **fields: object) -> Json:
        place = {"item_id": self._item_id(block), "output_index": block.index}
        part = {} if block.kind == "call" else {"content_index": 0}
        return {"type": f"response.{kind}", **place, **part, **fields}


def _part(block: Block) -> Json:
    if block.kind == "reasoning":
        return {"type": "reasoning_text", "text": block.text}
    return {"type": "output_text", "text": block.text, "annotations": [], "logprobs": []}
