"""Writes a response in the form of the Messages API."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

import orjson

from coterie.llm.responses.events import Event, Reasoning
from coterie.serving.http.anthropic_api.request import CountParameters, MessagesParameters
from coterie.serving.http.generation.blocks import Block, BlockWriter
from coterie.serving.http.generation.choices import chat_choices, count_tokens
from coterie.serving.http.generation.writer import Identity
from coterie.serving.http.parameters import Json

if TYPE_CHECKING:
    from coterie.serving.models.language_model import LanguageModel

# The type of a block's deltas, and the field that holds their text.
DELTAS = {
    "reasoning": ("thinking_delta", "thinking"),
    "text": ("text_delta", "text"),
    "call": ("input_json_delta", "partial_json"),
}


def count_message_tokens(parameters: CountParameters, model: LanguageModel) -> Json:
    """Return the body for `POST /v1/messages/count_tokens`."""
    return {"input_tokens": count_tokens(parameters.chat(), model)}


class MessageWriter(BlockWriter):
    """A message with a content block for each thought, text and call.

    Anthropic's clients complete the JSON of a broken call and would run it. A call is therefore
    held back until it is complete, unless its tool sets `eager_input_streaming`.
    """

    def __init__(
        self, parameters: MessagesParameters, model: LanguageModel, identity: Identity
    ) -> None:
        (choice,) = chat_choices(parameters.chat(), model, identity.seed)
        super().__init__(choice, identity, parameters.stream)
        self._parameters = parameters
        self._model_name = model.name
        self._eager = [t.get("name") for t in parameters.tools if t.get("eager_input_streaming")]
        self._num_sent_blocks = 0

    def opening(self) -> Iterator[Json]:
        yield {"type": "message_start", "message": self._head()}

    def changes(self, index: int, events: Sequence[Event]) -> Iterator[Json]:
        if not self._parameters.shows_thinking:
            events = [event for event in events if not isinstance(event, Reasoning)]
        return super().changes(index, events)

    def start(self, block: Block) -> Iterator[Json]:
        if not self._is_held(block):
            yield self._start(block)

    def extend(self, block: Block, piece: str) -> Iterator[Json]:
        if not self._is_held(block):
            yield self._delta(*DELTAS[block.kind], piece)

    def finish(self, block: Block) -> Iterator[Json]:
        if self._is_held(block):
            if block.is_broken_call:
                return
            yield self._start(block)
            yield self._delta(*DELTAS[block.kind], block.text)
        if block.kind == "reasoning":
            yield self._delta("signature_delta", "signature", self.identity.id)
        yield {"type": "content_block_stop", "index": self._num_sent_blocks}
        self._num_sent_blocks += 1

    def closing(self) -> Iterator[Json]:
        yield {"type": "message_delta", "delta": self._ending(), "usage": self._usage()}
        yield {"type": "message_stop"}

    def whole(self) -> Json:
        content = [self._content(block) for block in self.blocks if not block.is_broken_call]
        return self._head() | self._ending() | {"content": content}

    def _is_held(self, block: Block) -> bool:
        return block.kind == "call" and block.name not in self._eager

    def _start(self, block: Block) -> Json:
        content = self._content(Block(block.kind, block.index, block.name))
        index = self._num_sent_blocks
        return {"type": "content_block_start", "index": index, "content_block": content}

    def _delta(self, kind: str, field: str, text: str) -> Json:
        delta = {"type": kind, field: text}
        return {"type": "content_block_delta", "index": self._num_sent_blocks, "delta": delta}

    def _content(self, block: Block) -> Json:
        if block.kind == "text":
            return {"type": "text", "text": block.text}
        if block.kind == "reasoning":  # Clients send back only thoughts that have a signature.
            signature = self.identity.id if block.text else ""
            return {"type": "thinking", "thinking": block.text, "signature": signature}
        call_id = self.identity.call_id(0, block.index)
        arguments = orjson.Fragment(block.text or "{}")
        return {"type": "tool_use", "id": call_id, "name": block.name, "input": arguments}

    def _head(self) -> Json:
        return {
            "id": f"msg_{self.identity.id}",
            "type": "message",
            "role": "assistant",
            "model": self._model_name,
            "content": [],
            "stop_reason": None,
            "stop_sequence": None,
            "usage": self._usage(),
        }

    def _usage(self) -> Json:
        choice = self.choice
        return {"input_tokens": len(choice.request.prompt), "output_tokens": len(choice.outputs)}

    def _ending(self) -> Json:
        choice = self.choice
        sequence = None
        if choice.finish_reason == "length":
            is_at_limit = len(choice.outputs) == choice.request.max_tokens
            reason = "max_tokens" if is_at_limit else "model_context_window_exceeded"
        elif choice.ends_with_calls:
            reason = "tool_use"
        elif choice.outputs[-1].stop in self._parameters.stop_sequences:
            reason, sequence = "stop_sequence", choice.outputs[-1].stop
        else:
            reason = "end_turn"
        return {"stop_reason": reason, "stop_sequence": sequence}
