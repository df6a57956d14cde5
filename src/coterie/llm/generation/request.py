"""The requests that the generation engine accepts, and the outputs that it returns."""

from __future__ import annotations

import math
import secrets
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any, Literal, NamedTuple

from coterie.errors import CoterieError, JobError

FinishReason = Literal["stop", "length"]
# Where a prompt ends within a response: in the answer, before the answer's last space, in a thought
# that is a part of the response's text, or in reasoning that was sent separately.
Prefill = Literal["answer", "space", "thought", "reasoning"]

MAX_LOGPROBS = 20
RANGES = {
    "temperature": (0, 100),
    "top_p": (0, 1),
    "top_k": (0, math.inf),
    "min_p": (0, 1),
    "presence_penalty": (-2, 2),
    "frequency_penalty": (-2, 2),
    "repetition_penalty": (0.01, 100),
}
MAX_BIAS = 100


class GenerationError(CoterieError):
    """The model failed while it computed a response."""


class InvalidRequest(JobError):
    """A request cannot be answered. `parameter` names the field that is at fault."""

    def __init__(self, message: str, parameter: str) -> None:
        super().__init__(message)
        self.parameter = parameter


class ContextExceeded(InvalidRequest):
    """The prompt leaves no room for a response in the model's context."""

    @classmethod
    def of(cls, size: str, context_tokens: int) -> ContextExceeded:
        """Return the error for a prompt of some size.

        Many applications shorten their history only if they find one of these two phrases.
        """
        return cls(
            f"The prompt is too long: {size}. This model's maximum context length is "
            f"{context_tokens} tokens, including the response. Shorten it.",
            "prompt",
        )


@dataclass(frozen=True)
class Sampling:
    """How the next token is chosen. The defaults sample from the model's own distribution.

    >>> Sampling(top_p=1.5)
    Traceback (most recent call last):
    coterie.llm.generation.request.InvalidRequest: `top_p` is 1.5. Set it between 0 and 1.
    """

    temperature: float = 1.0  # 0 chooses the most likely token
    top_p: float = 1.0
    top_k: int = 0  # 0 keeps all tokens
    min_p: float = 0.0
    presence_penalty: float = 0.0  # This and the next count only the response's tokens.
    frequency_penalty: float = 0.0
    repetition_penalty: float = 1.0  # This also counts the prompt's tokens.
    logit_bias: tuple[tuple[int, float], ...] = ()  # pairs of a token and its bias
    # Every request has a seed, so that another replica can continue it with the same tokens.
    seed: int = field(default_factory=lambda: secrets.randbits(63))
    scales_logprobs: bool = False  # whether the temperature also applies to log-probabilities

    def __post_init__(self) -> None:
        for name, (low, high) in RANGES.items():
            if not low <= (value := getattr(self, name)) <= high:
                allowed = f"between {low} and {high}" if high < math.inf else f"to {low} or more"
                raise InvalidRequest(f"`{name}` is {value}. Set it {allowed}.", name)
        if not all(abs(bias) <= MAX_BIAS for _, bias in self.logit_bias):
            raise InvalidRequest(
                f"`logit_bias` has a value out of range. Use -{MAX_BIAS} to {MAX_BIAS}.",
                "logit_bias",
            )

    @property
    def logprob_temperature(self) -> float:
        """The temperature of the reported log-probabilities."""
        return (self.temperature or 1.0) if self.scales_logprobs else 1.0


@dataclass(frozen=True)
class Constraint:
    """A grammar that a response must follow. `llm.constraints` writes it."""

    grammar: str
    thought_token: int | None = None  # opens a thought, which the grammar allows but never forces


class Mask(NamedTuple):
    """The tokens that may come next."""

    bits: bytes  # one for each token, lowest bit first
    unforced: int | None = None  # a token that is chosen only if it would also be without the mask

    def allows(self, token: int) -> bool:
        return token // 8 < len(self.bits) and bool(self.bits[token // 8] >> token % 8 & 1)


@dataclass(frozen=True)
class Request:
    """A tokenized prompt, and how to continue it."""

    prompt: tuple[int, ...]
    sampling: Sampling = field(default_factory=Sampling)
    max_tokens: int | None = None  # None generates until the context is full
    stop: tuple[str, ...] = ()
    logprobs: int | None = None  # the number of alternatives to report with each token
    generated: tuple[int, ...] = ()  # the tokens that the client has from an interrupted response
    skip_special_tokens: bool = True
    ignore_eos: bool = False
    images: Any = None  # the `ImageInputs` of a prompt with images
    constraint: Constraint | None = None
    adapter: str = ""  # the name of the LoRA adapter, if the engine has several
    prompt_logprobs: int | None = None  # like `logprobs`, for the tokens of the prompt
    prefill: Prefill | None = None

    def __post_init__(self) -> None:
        if not self.prompt:
            raise InvalidRequest(
                "The prompt is empty. Send some text for the model to continue.", "prompt"
            )
        if self.max_tokens is not None and self.max_tokens <= len(self.generated):
            raise InvalidRequest(
                f"`max_tokens` is {self.max_tokens}. Set it to {len(self.generated) + 1} or more.",
                "max_tokens",
            )
        if not all(self.stop):
            raise InvalidRequest("`stop` has an empty string. Remove it.", "stop")
        if self.constraint and self.ignore_eos:
            raise InvalidRequest(
                "A response with a schema or a tool choice must be able to end. Remove "
                "`ignore_eos`.",
                "ignore_eos",
            )
        if self.images is not None and self.prompt_logprobs is not None:
            raise InvalidRequest(
                "The tokens of an image have no log-probabilities. Score a prompt without images.",
                "prompt_logprobs",
            )
        for num_top in self.logprobs, self.prompt_logprobs:
            if num_top is not None and not 0 <= num_top <= MAX_LOGPROBS:
                raise InvalidRequest(
                    f"`logprobs` is {num_top}. Set it between 0 and {MAX_LOGPROBS}.", "logprobs"
                )


class Draw(NamedTuple):
    """Asks for the token after `tokens`, of which the first `num_prompt` are the prompt."""

    sampling: Sampling
    tokens: list[int]
    num_prompt: int
    num_top: int | None  # the alternatives to report, or None for no log-probabilities
    mask: Mask | None = None


class Draft(NamedTuple):
    """Guesses of a response's next tokens, which a forward pass verifies."""

    tokens: tuple[int, ...] = ()
    masks: tuple[Mask, ...] = ()  # one after each token, if the response has a constraint
    following: tuple[int, ...] = ()  # further guesses, from which the next draft may come

    def draws(self, first: Draw) -> list[Draw]:
        """Return the draw of the response's next token, and the draw after each drafted token."""
        masks = self.masks or (None,) * len(self.tokens)
        return [first] + [
            first._replace(tokens=[*first.tokens, *self.tokens[:length]], mask=mask)
            for length, mask in enumerate(masks, 1)
        ]


class Target(NamedTuple):
    """Asks for the log-probability of a prompt's token, and for those of some alternatives."""

    token: int
    num_top: int


class Sampled(NamedTuple):
    """A token, with log-probabilities if the request asks for them."""

    token: int
    logprob: float | None = None
    top: tuple[tuple[int, float], ...] = ()


def count_accepted(drafted: Iterable[int], rows: Iterable[object]) -> int:
    """Return how many leading tokens of a draft equal those that were sampled in their places.

    >>> count_accepted([4, 5, 6], [Sampled(4), Sampled(9), Sampled(6), Sampled(7)])
    1
    """
    pairs = zip(drafted, rows, strict=False)
    return [*(isinstance(row, Sampled) and row.token == n for n, row in pairs), False].index(False)


@dataclass(frozen=True)
class Output:
    """One generated token. The last output of a request has a `finish_reason`."""

    token: int
    text: str  # empty while a character is incomplete or the text could begin a stop string
    finish_reason: FinishReason | None = None
    logprob: float | None = None  # from the model's logits, before penalties and temperature
    top_logprobs: tuple[tuple[int, float], ...] = ()  # the most likely token comes first
    num_cached_tokens: int = 0  # the prompt tokens that were reused from the KV cache
    prompt_logprobs: tuple[Sampled, ...] = ()  # of prompt[1:], in the first output of a request
    stop: str = ""  # the stop string that has ended the response
    num_prompt_tokens: int = 0
    # These describe only how the token was computed. A pass counts its draft in its first output.
    num_drafted_tokens: int = field(default=0, compare=False)
    was_drafted: bool = field(default=False, compare=False)


@dataclass(frozen=True)
class Limits:
    """The requests that a model can answer."""

    context_tokens: int
    vocabulary_size: int
    adapters: tuple[str, ...] = ("",)

    def check(self, request: Request) -> None:
        """Raise `InvalidRequest` if the model cannot answer the request."""
        if request.adapter not in self.adapters:
            raise InvalidRequest(
                f"There is no adapter {request.adapter!r:.80}. Set `adapter` to one of "
                f"{', '.join(map(repr, self.adapters))}.",
                "adapter",
            )
        num_tokens = len(request.prompt) + len(request.generated)
        if num_tokens >= self.context_tokens:
            size = f"{num_tokens} tokens > {self.context_tokens - 1} maximum"
            raise ContextExceeded.of(size, self.context_tokens)
        biased = [token for token, _ in request.sampling.logit_bias]
        for name, tokens in ("prompt", request.prompt + request.generated), ("logit_bias", biased):
            for token in tokens:
                if not 0 <= token < self.vocabulary_size:
                    raise InvalidRequest(
                        f"`{name}` has the token {token}, which the model does not know. Use "
                        f"tokens from 0 to {self.vocabulary_size - 1}.",
                        name,
                    )
