"""Writes what chat completions and text completions share: choices, chunks, tokens and usage."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from coterie.llm.generation.request import Sampled
from coterie.serving.http.events import event
from coterie.serving.http.generation.choices import Choice
from coterie.serving.http.generation.writer import Identity, Writer
from coterie.serving.http.openai_api.parameters import GenerationParameters
from coterie.serving.http.parameters import Json

if TYPE_CHECKING:
    from coterie.serving.models.language_model import LanguageModel

MIN_LOGPROB = -9999.0  # JSON has no infinity, and OpenAI sends this instead.


class CompletionWriter(Writer):
    """A response with a list of choices."""

    last_bytes = event(b"[DONE]")
    id_prefix: str
    whole_object: str
    chunk_object: str

    def __init__(
        self,
        parameters: GenerationParameters,
        model: LanguageModel,
        identity: Identity,
        choices: Sequence[Choice],
    ) -> None:
        super().__init__(choices, identity, parameters.stream)
        self.model = model
        self._parameters = parameters
        self.logprobs: list[list[Json]] = [[] for _ in choices]

    @abstractmethod
    def whole_choice(self, index: int) -> Json:
        """Return the fields of a finished choice, other than its index."""

    def closing(self) -> Iterator[Json]:
        if self._parameters.stream_options.include_usage:
            yield {**self._head(), "choices": [], "usage": self._usage()}

    def whole(self) -> Json:
        choices = [{"index": n, **self.whole_choice(n)} for n in range(len(self.choices))]
        return {**self._head(), "choices": choices, "usage": self._usage()}

    def chunk(self, index: int, **change: object) -> Json:
        """Return the object of a stream that changes one choice."""
        choice = {"index": index, "logprobs": None, "finish_reason": None, **change}
        return {**self._head(), "choices": [choice]}

    def newest_logprobs(self, choice: Choice, includes_end: bool = False) -> list[Json]:
        """Describe the newest token of a choice, if the request asks for log-probabilities."""
        output = choice.outputs[-1]
        is_end = output.finish_reason == "stop" and output.token in self.model.end_tokens
        if choice.request.logprobs is None or (is_end and not includes_end):
            return []
        return [self.describe(Sampled(output.token, output.logprob, output.top_logprobs))]

    def describe(self, sampled: Sampled) -> Json:
        """Return a token with its log-probability and its most likely alternatives."""
        alternatives = [self._describe_token(*each) for each in sampled.top]
        return self._describe_token(sampled.token, sampled.logprob) | {"top_logprobs": alternatives}

    def num_generated_tokens(self) -> int:
        return sum(len(choice.outputs) for choice in self.choices)

    def _describe_token(self, token: int, logprob: float | None) -> Json:
        data = self.model.token_bytes(token)
        return {
            "token": data.decode(errors="backslashreplace"),
            "logprob": MIN_LOGPROB if logprob is None else max(logprob, MIN_LOGPROB),
            "bytes": [*data],
        }

    def _head(self) -> Json:
        return {
            "id": f"{self.id_prefix}-{self.identity.id}",
            "object": self.chunk_object if self.is_streamed else self.whole_object,
            "created": self.identity.created,
            "model": self.model.name,
        }

    def _usage(self) -> Json:
        """Count the tokens. Cached ones are not reported, since they reveal others' prompts."""
        firsts = self.choices[:: self._parameters.n]  # The choices of one prompt count it once.
        num_prompt = sum(len(choice.request.prompt) for choice in firsts)
        num_generated = self.num_generated_tokens()
        usage: Json = {
            "prompt_tokens": num_prompt,
            "completion_tokens": num_generated,
            "total_tokens": num_prompt + num_generated,
        }
        if num_reasoning := sum(choice.num_reasoning_tokens for choice in self.choices):
            usage["completion_tokens_details"] = {"reasoning_tokens": num_reasoning}
        return usage
