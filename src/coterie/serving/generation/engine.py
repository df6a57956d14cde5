"""The generation engine, which joins the scheduler, a runner, sampling and decoding."""

from __future__ import annotations

import itertools
import math
from collections.abc import Generator, Iterable
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import torch

from coterie.data.chat_template import end_token_ids
from coterie.errors import CoterieError, JobError, format_size, quoted
from coterie.machine.torch_device import free_bytes
from coterie.serving.generation.choose_runner import choose_runner
from coterie.serving.generation.packed_runner import cache_shape
from coterie.serving.generation.request import FinishReason, Limits, Output, Request
from coterie.serving.generation.sampling import Logits, log_probabilities, sample
from coterie.serving.generation.scheduler import Scheduler, Sequence
from coterie.serving.generation.text import TextStream
from coterie.tasks.huggingface import base_model

CACHE_SHARE = 0.25  # of the device's free memory, which several replicas may share
CPU_BATCH_TOKENS, GPU_BATCH_TOKENS = 256, 2048
CONTEXT_KEYS = ("max_position_embeddings", "max_seq_len", "context_length")
DEFAULT_CONTEXT_TOKENS = 8192  # for recurrent models and others that state no limit


class GenerationError(CoterieError):
    """The model failed while it computed a response."""


@dataclass(frozen=True)
class EngineOptions:
    """The resources that an engine may use. None chooses a value that suits the device."""

    max_running: int = 32  # the requests that are computed together
    cache_bytes: int | None = None  # the size of the KV cache, which also limits the context
    max_batch_tokens: int | None = None  # the tokens of one forward pass


@dataclass(frozen=True)
class _Response:
    request: Request
    sequence: Sequence
    text: TextStream


class Engine:
    """Generates responses to many requests at once. Only one thread may use it.

    The module is optimized in place. It still computes logits and can `generate`, but it can no
    longer be trained or saved.

    Raises:
        UnsupportedModel: If the engine cannot reproduce what the module generates.
    """

    def __init__(self, module: Any, tokenizer: Any, options: EngineOptions | None = None) -> None:
        options = options or EngineOptions()
        self.module, self.tokenizer = module, tokenizer
        self.max_running = options.max_running
        model: Any = base_model(module)
        config = model.config.get_text_config()
        limits = Limits(_context_tokens(config), config.vocab_size)
        self._runner, self.path = choose_runner(module, limits)
        default_batch_tokens = CPU_BATCH_TOKENS if model.device.type == "cpu" else GPU_BATCH_TOKENS
        self._scheduler = Scheduler(
            _cache_tokens(model, options.cache_bytes),
            options.max_running,
            options.max_batch_tokens or default_batch_tokens,
            splits_prompts=self._runner.splits_prompts,
        )
        context_tokens = min(limits.context_tokens, self._scheduler.cache_tokens)
        self.limits = replace(limits, context_tokens=context_tokens)
        self._end_tokens = _end_tokens(model, tokenizer)
        self._responses: dict[int, _Response] = {}
        self._ids = itertools.count()

    @property
    def num_requests(self) -> int:
        """The number of requests that are running or waiting."""
        return len(self._responses)

    def add(self, request: Request) -> int:
        """Queue a request and return its id, or raise `InvalidRequest`."""
        self.limits.check(request)
        sequence = Sequence(next(self._ids), [*request.prompt, *request.generated])
        text = TextStream(self.tokenizer, request)
        self._responses[sequence.id] = _Response(request, sequence, text)
        self._scheduler.add(sequence)
        return sequence.id

    def cancel(self, request_id: int) -> None:
        """Stop generating for a request. Nothing happens if it has ended already."""
        if (response := self._responses.pop(request_id, None)) is not None:
            self._scheduler.remove(response.sequence)

    def step(self) -> list[tuple[int, Output | CoterieError]]:
        """Run one forward pass, and return the new outputs by request id. An error ends one."""
        if not self._responses:
            return []
        batch = self._scheduler.schedule()
        try:
            with torch.inference_mode():
                logits_BV = self._runner.run(batch).float().cpu().numpy()
        except Exception as error:
            return self._fail_running(error)
        self._scheduler.advance(batch)
        ready = [chunk.id for chunk in batch.chunks if chunk.needs_logits]
        outputs: list[tuple[int, Output | CoterieError]] = []
        for request_id, logits_V in zip(ready, logits_BV, strict=True):
            try:
                outputs.append((request_id, self._extend(self._responses[request_id], logits_V)))
            except Exception as error:  # One response must not end the others.
                self.cancel(request_id)
                outputs.append((request_id, _failure(error)))
        return outputs

    def stream(self, request: Request) -> Generator[Output, None, None]:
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

    def _run(self, requests: list[Request]) -> Generator[tuple[int, Output], None, None]:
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

    def _extend(self, response: _Response, logits_V: Logits) -> Output:
        """Sample the next token of a response, and end the response if that was its last."""
        request, sequence = response.request, response.sequence
        if not np.isfinite(logits_V.max()):
            raise GenerationError(
                "The model computed logits that are not finite. Check whether its training "
                "diverged, or load it in float32."
            )
        token = sample(logits_V, request.sampling, sequence.tokens, len(request.prompt))
        sequence.tokens.append(token)
        text, reason = self._decode(response, token)
        if reason is not None:
            self.cancel(sequence.id)
        num_cached = min(sequence.num_reused, len(request.prompt))
        if request.logprobs is None:
            return Output(token, text, reason, num_cached_tokens=num_cached)
        logprob, top = log_probabilities(logits_V, token, request.logprobs)
        return Output(token, text, reason, logprob, top, num_cached)

    def _decode(self, response: _Response, token: int) -> tuple[str, FinishReason | None]:
        request, stream = response.request, response.text
        if token in self._end_tokens and not request.ignore_eos:
            return stream.finish(), "stop"
        text = stream.add(token)
        length = len(response.sequence.tokens)
        is_full = length >= self.limits.context_tokens
        if is_full or length - len(request.prompt) == request.max_tokens:
            text += stream.finish()
            return text, "stop" if stream.is_stopped else "length"
        return text, "stop" if stream.is_stopped else None

    def _fail_running(self, cause: Exception) -> list[tuple[int, Output | CoterieError]]:
        """End the running requests, whose caches may be half written. The others keep waiting."""
        failed, waiting = self._scheduler.running, self._scheduler.waiting
        kept = {sequence.id: self._responses[sequence.id] for sequence in waiting}
        self.reset()
        self._responses = kept
        self._scheduler.waiting.extend(waiting)
        return [(sequence.id, _failure(cause)) for sequence in failed]

    def reset(self) -> None:
        """Drop all requests, and free all caches."""
        self._responses = {}
        self._scheduler = replace(self._scheduler)
        self._runner.clear()


def _failure(cause: Exception) -> GenerationError:
    if isinstance(cause, GenerationError):
        return cause
    error = GenerationError(
        f"The model failed ({quoted(cause):.300}). Try again, with a shorter prompt if it ran out "
        "of memory."
    )
    error.__cause__ = cause
    return error


def _context_tokens(config: Any) -> int:
    """Return the length of the longest sequence that the engine computes exactly."""
    stated = (getattr(config, key, None) for key in CONTEXT_KEYS)
    limit = next((int(each) for each in stated if each and each > 0), DEFAULT_CONTEXT_TOKENS)
    rope = getattr(config, "rope_parameters", None) or {}
    if rope.get("rope_type") == "longrope":
        # Beyond this length the model switches frequencies, which invalidates all cached keys.
        key = "original_max_position_embeddings"
        return min(limit, int(rope.get(key) or getattr(config, key, 0) or limit))
    return limit


def _cache_tokens(model: Any, cache_bytes: int | None) -> int:
    """Return how many tokens the KV cache may hold."""
    config = model.config.get_text_config()
    try:
        token_bytes = math.prod(cache_shape(config, 1)) * int(model.dtype.itemsize)
    except (AttributeError, TypeError):  # A recurrent model's state does not grow.
        token_bytes = 1
    if cache_bytes is None:
        cache_bytes = int(CACHE_SHARE * free_bytes(model.device.type))
    if cache_bytes < 2 * token_bytes:
        raise JobError(
            f"The KV cache has only {format_size(cache_bytes, 'MB')}, which is too little for this "
            "model. Free some memory, or use a smaller model."
        )
    return cache_bytes // token_bytes


def _end_tokens(model: Any, tokenizer: Any) -> set[int]:
    configured = model.generation_config.eos_token_id
    tokens = [configured] if isinstance(configured, int) else configured or []
    return {*tokens, *end_token_ids(tokenizer)}
