"""Groups the events of a response into the blocks of which Responses and Messages consist."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Literal

import orjson

from coterie.llm.responses.events import CallArguments, CallEnd, CallStart, Event, Reasoning
from coterie.serving.http.events import event
from coterie.serving.http.generation.choices import Choice
from coterie.serving.http.generation.writer import Identity, Writer
from coterie.serving.http.parameters import Json

Kind = Literal["reasoning", "text", "call"]


@dataclass
class Block:
    """A thought, a text or a tool call. The text of a call is the JSON of its arguments."""

    kind: Kind
    index: int
    name: str = ""  # of the called tool
    pieces: list[str] = field(default_factory=list)
    is_complete: bool = True

    @property
    def text(self) -> str:
        return "".join(self.pieces)

    @property
    def is_broken_call(self) -> bool:
        return self.kind == "call" and not self.is_complete


class BlockWriter(Writer):
    """Writes a single choice as blocks, each of which is started, extended and finished."""

    def __init__(self, choice: Choice, identity: Identity, is_streamed: bool) -> None:
        super().__init__([choice], identity, is_streamed)
        self.choice = choice
        self.blocks: list[Block] = []
        self._is_open = False

    @abstractmethod
    def start(self, block: Block) -> Iterable[Json]:
        """Return the objects that announce a block."""

    @abstractmethod
    def extend(self, block: Block, piece: str) -> Iterable[Json]:
        """Return the objects that add to a block."""

    @abstractmethod
    def finish(self, block: Block) -> Iterable[Json]:
        """Return the objects that end a block."""

    def encode(self, value: Json) -> bytes:
        return event(orjson.dumps(value), value["type"])

    def changes(self, index: int, events: Sequence[Event]) -> Iterator[Json]:
        for each in events:
            if isinstance(each, CallStart):
                yield from self._open("call", each.name)
            elif isinstance(each, CallEnd):
                yield from self._close(each.is_complete)
            elif each.text:
                kind: Kind = "reasoning" if isinstance(each, Reasoning) else "text"
                continues = self._is_open and self.blocks[-1].kind == kind
                if not continues and not isinstance(each, CallArguments):
                    yield from self._open(kind)
                self.blocks[-1].pieces.append(each.text)
                yield from self.extend(self.blocks[-1], each.text)
        if self.choice.finish_reason:
            is_cut_off = self.choice.finish_reason == "length"
            if not is_cut_off and all(block.kind == "reasoning" for block in self.blocks):
                yield from self._open("text")  # Clients expect an answer, even an empty one.
            yield from self._close(not is_cut_off)

    def _open(self, kind: Kind, name: str = "") -> Iterator[Json]:
        yield from self._close(is_complete=True)
        self.blocks.append(Block(kind, len(self.blocks), name))
        self._is_open = True
        yield from self.start(self.blocks[-1])

    def _close(self, is_complete: bool) -> Iterator[Json]:
        if self._is_open:
            self._is_open = False
            self.blocks[-1].is_complete = is_complete
            yield from self.finish(self.blocks[-1])
