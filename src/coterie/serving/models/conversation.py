"""The history of a chat with a language model, kept within the model's context."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from coterie.errors import JobError
from coterie.llm.chat.image_parts import data_url, read_image
from coterie.llm.generation.request import Request, Sampling
from coterie.serving.models.language_model import LanguageModel
from coterie.serving.models.model import ServedModel


@dataclass
class Conversation:
    """A system message, and the messages of the user and the assistant in turn."""

    model: LanguageModel
    system: str = ""
    messages: list[dict[str, Any]] = field(default_factory=list)
    images: list[dict[str, str]] = field(default_factory=list)  # the parts for the next message

    @classmethod
    def start(
        cls,
        model: ServedModel,
        system: str,
        speculates: bool = True,
        context_tokens: int | None = None,
    ) -> Conversation:
        """Prepare a model for a chat, or raise `JobError` if it cannot chat."""
        if not isinstance(model, LanguageModel):
            raise JobError(
                f"{model.name} is not a causal language model with a tokenizer, so it cannot "
                "chat. Use `coterie predict` instead."
            )
        if obstacle := model.start_engine(speculates=speculates, context_tokens=context_tokens):
            raise JobError(obstacle)
        return cls(model, system)

    def attach(self, path: str) -> None:
        """Read an image that the next message starts with, or raise `JobError`."""
        part = {"type": "image", "url": data_url(read_image(path, Path()))}
        self.model.chat_request([{"role": "user", "content": [part]}])  # fails early
        self.images.append(part)

    def ask(self, text: str, sampling: Sampling, max_tokens: int) -> tuple[Request, int]:
        """Add a user's message. Return its request, and how many old messages had to be dropped."""
        system = [{"role": "system", "content": self.system}] if self.system else []
        images, self.images = self.images, []
        content = [*images, {"type": "text", "text": text}] if images else text
        messages = [*self.messages, {"role": "user", "content": content}]
        limits = self.model.engine.limits
        max_prompt_tokens = limits.context_tokens - min(max_tokens, limits.context_tokens // 4)
        for start in range(0, len(messages), 2):
            request = self.model.chat_request([*system, *messages[start:]])
            if len(request.prompt) <= max_prompt_tokens:
                break
        limits.check(request)
        self.messages = messages[start:]
        return replace(request, sampling=sampling, max_tokens=max_tokens), start

    def add_response(self, text: str, reasoning: str = "") -> None:
        """Add the assistant's response to the last message, even if it was interrupted."""
        thought = {"reasoning_content": reasoning} if reasoning else {}
        self.messages.append({"role": "assistant", "content": text, **thought})

    def clear(self) -> None:
        """Forget everything but the system message."""
        self.messages = []
        self.images = []
