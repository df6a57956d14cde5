"""What all generation engines share: the open responses, their text, and when they end."""

from __future__ import annotations

import itertools
from abc import ABC, abstractmethod
from collections.abc import Collection, Generator, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

from coterie.data.pretrained.loading import max_positions
from coterie.errors import CoterieError, JobError, quoted
from coterie.llm.chat.chat_template import end_token_ids
from coterie.llm.constraints.matcher import Matcher, vocabulary_of
from coterie.llm.generation.request import (
    Draw,
    FinishReason,
    GenerationError,
    Limits,
    Mask,
    Output,
    Request,
    Sampled,
    count_accepted,
)
from coterie.llm.generation.scheduler import Chunk, Sequence
from coterie.llm.generation.text import TextStream

CONTEXT_KEYS = ("max_position_embeddings", "max_seq_len", "context_length", "max_target_positions")
DEFAULT_CONTEXT_TOKENS = 8192  # for recurrent models and others that state no limit

StepOutputs = list[tuple[int, Output | CoterieError]]


@dataclass(frozen=True)
class Response:
    """A request, and what has been generated for it."""

    request: Request
    sequence: Sequence
    text: TextStream
    context_tokens: int  # the limit when the request arrived
    matcher: Matcher | None = None  # for a request with a constraint
    # The prompt's tokens by position, since a preempted sequence scores some of them again.
    scores: dict[int, Sampled] = field(default_factory=dict)

    @property
    def is_scoring(self) -> bool:
        """Whether the next output must have the log-probabilities of the prompt."""
        request = self.request
        is_first = len(self.sequence.tokens) == len(request.prompt) + len(request.generated)
        return is_first and request.prompt_logprobs is not None

    @property
    def mask(self) -> Mask | None:
        """The tokens that may come next, or None if all may."""
        return None if self.matcher is None else self.matcher.mask

    @property
    def draw(self) -> Draw:
        """How the next token is chosen."""
        request = self.request
        tokens = self.sequence.tokens
        return Draw(request.sampling, tokens, len(request.prompt), request.logprobs, self.mask)

    @property
    def num_remaining(self) -> int:
        """The number of tokens that `max_tokens` and the context still allow."""
        end = len(self.request.prompt) + (self.request.max_tokens or self.context_tokens)
        return min(end, self.context_tokens) - len(self.sequence.tokens)


class BaseEngine(ABC):
    """Generates responses to many requests at once. Only one thread may use it."""

    limits: Limits
    outage = ""  # why a server must refuse new requests for now
    outage_wait_s = 0.0  # how long a new request waits for the end of an outage

    def __init__(self, tokenizer: Any, end_tokens: Collection[int], max_running: int) -> None:
        self.tokenizer = tokenizer
        self.max_running = max_running
        self._tokenizers = {"": (tokenizer, end_tokens)}  # by adapter
        self._responses: dict[int, Response] = {}
        self._ids = itertools.count()

    @abstractmethod
    def step(self) -> StepOutputs:
        """Make progress, and return the new outputs by request id. An error ends a request."""

    @abstractmethod
    def reset(self) -> None:
        """Drop all requests and caches."""

    @abstractmethod
    def _enqueue(self, sequence: Sequence) -> None:
        """Schedule a new sequence."""

    @abstractmethod
    def _remove(self, sequence: Sequence) -> None:
        """Stop scheduling a sequence."""

    @property
    def num_requests(self) -> int:
        """The number of requests that are running or waiting."""
        return len(self._responses)

    def add(self, request: Request) -> int:
        """Queue a request and return its id, or raise `InvalidRequest`."""
        self.limits.check(request)
        sequence = Sequence(next(self._ids), [*request.prompt, *request.generated])
        sequence.adapter = request.adapter
        if request.prompt_logprobs is not None:
            sequence.num_targets = len(request.prompt) - 1
        tokenizer, ends = self._tokenizers[request.adapter]
        text = TextStream(tokenizer, request)
        matcher = None
        if request.constraint:
            vocabulary = vocabulary_of(tokenizer, ends)
            matcher = vocabulary.matcher(request.constraint, request.generated)
        self._responses[sequence.id] = Response(
            request, sequence, text, self.limits.context_tokens, matcher
        )
        self._enqueue(sequence)
        return sequence.id

    def cancel(self, request_id: int) -> None:
        """Stop generating for a request. Nothing happens if it has ended already."""
        if (response := self._responses.pop(request_id, None)) is not None:
            self._remove(response.sequence)

    def stream(self, request: Request) -> Generator[Output]:
        """Yield the outputs of a request on an idle engine. Closing the generator cancels it."""
        for _, output in self._run([request]):
            yield output

    def generate(self, requests: Iterable[Request]) -> list[str]:
        """Return the text of the response to each request. The engine must be idle."""
        requests = list(requests)
        texts = [""] * len(requests)
        for index, output in self._run(requests):
            texts[index] += output.text
        return texts

    def _run(self, requests: list[Request]) -> Generator[tuple[int, Output]]:
        assert not self._responses, "the outputs of the other requests would be lost"
        indices: dict[int, int] = {}
        try:
            for index, request in enumerate(requests):
                indices[self.add(request)] = index
            while self._responses:
                for request_id, output in self.step():
                    if isinstance(output, CoterieError):
                        raise output
                    yield indices[request_id], output
        except KeyboardInterrupt:  # It may have come between the scheduler and the runner.
            self.reset()
            raise
        finally:
            for request_id in indices:
                self.cancel(request_id)

    def _accept(self, chunk: Chunk, rows: list[Sampled | Exception]) -> StepOutputs:
        """Add the tokens that were sampled for a chunk, up to the first that was not drafted."""
        response = self._responses[chunk.id]
        outputs = StepOutputs()
        num_accepted = count_accepted(chunk.draft, rows)
        if chunk.num_drafted and isinstance(rows[num_accepted], Exception):
            # A mask does not hide values that are not finite, so the draft may be the cause.
            response.sequence.retry_without_drafts()
            return []
        with self._ending_on_error(chunk.id, outputs):
            for index, row in enumerate(rows[: num_accepted + 1]):
                num_drafted = 0 if index else chunk.num_drafted
                output = self._extend(response, checked(row), num_drafted, index < num_accepted)
                outputs.append((chunk.id, output))
                if output.finish_reason is not None:
                    break
        return outputs

    @contextmanager
    def _ending_on_error(self, key: int, outputs: StepOutputs) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # One response must not end the others.
            self.cancel(key)
            outputs.append((key, as_failure(error)))

    def _extend(
        self, response: Response, sampled: Sampled, num_drafted: int, was_drafted: bool
    ) -> Output:
        """Add a token to a response, and end the response if that was its last."""
        sequence = response.sequence
        scored = range(1, len(response.request.prompt)) if response.is_scoring else ()
        scores = tuple(map(response.scores.pop, scored))
        sequence.num_targets = 0
        sequence.tokens.append(sampled.token)
        text, reason = self._decode(response, sampled.token)
        if reason is not None:
            self.cancel(sequence.id)
        elif response.matcher is not None:
            response.matcher.advance(sampled.token)
        num_cached = min(sequence.num_reused, len(response.request.prompt))
        return Output(
            sampled.token,
            text,
            reason,
            sampled.logprob,
            sampled.top,
            num_cached,
            scores,
            stop=response.text.stop,
            num_prompt_tokens=len(response.request.prompt),
            num_drafted_tokens=num_drafted,
            was_drafted=was_drafted,
        )

    def _decode(self, response: Response, token: int) -> tuple[str, FinishReason | None]:
        request = response.request
        stream = response.text
        _, ends = self._tokenizers[request.adapter]
        if token in ends and not request.ignore_eos:
            return stream.finish(), "stop"
        text = stream.add(token)
        if response.num_remaining <= 0:
            text += stream.finish()
            return text, "stop" if stream.is_stopped else "length"
        return text, "stop" if stream.is_stopped else None


def checked(sampled: Sampled | Exception) -> Sampled:
    """Return a token, or raise the error that has taken its place."""
    if isinstance(sampled, Exception):
        raise sampled
    return sampled


def as_failure(cause: Exception) -> GenerationError:
    """Return the error with which a response ends after an exception."""
    if isinstance(cause, GenerationError):
        return cause
    error = GenerationError(
        f"The model failed ({quoted(cause):.300}). Try again, with a shorter prompt if it ran out "
        "of memory."
    )
    error.__cause__ = cause
    return error


def model_context_tokens(config: Any) -> int:
    """Return the length of the longest sequence that the engine computes exactly."""
    stated = (getattr(config, key, None) for key in CONTEXT_KEYS)
    limit = next((int(each) for each in stated if each and each > 0), DEFAULT_CONTEXT_TOKENS)
    limit = max_positions(config) or limit
    stated_rope = getattr(config, "rope_parameters", None) or {}
    for rope in (stated_rope, *stated_rope.values()):  # Each type of layer may have its own.
        if isinstance(rope, dict) and rope.get("rope_type") == "longrope":
            # Beyond this length the model switches frequencies, which invalidates all cached keys.
            key = "original_max_position_embeddings"
            limit = min(limit, int(rope.get(key) or getattr(config, key, 0) or limit))
    return limit


def chosen_context_tokens(config: Any, chosen: int | None) -> int:
    """Return the context that the user has chosen, or else the model's whole context."""
    limit = model_context_tokens(config)
    if chosen is not None and not 2 <= chosen <= limit:
        raise JobError(
            f"--context is {chosen}, but this model's context has at most {limit:,} tokens. Set it "
            f"between 2 and {limit}."
        )
    return chosen or limit


def end_tokens(generation_config: Any, tokenizer: Any) -> frozenset[int]:
    """Return the tokens that end a response."""
    configured = generation_config.eos_token_id
    listed = configured if isinstance(configured, list) else [configured]
    own = () if tokenizer is None else end_token_ids(tokenizer)
    return frozenset({*listed, *own} - {None})
