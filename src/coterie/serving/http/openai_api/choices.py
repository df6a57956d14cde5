"""Turns the parameters of an OpenAI request into requests for the generation engine."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

import orjson

from coterie.errors import JobError
from coterie.llm.chat_template import render_text
from coterie.llm.generation.request import ContextExceeded, InvalidRequest, Request
from coterie.llm.image_parts import is_image_part
from coterie.llm.tool_calls import PROBE_TOOL, CallReader, find_call_format
from coterie.serving.http.openai_api.completion import Choice
from coterie.serving.http.openai_api.parameters import ChatParameters, CompletionParameters
from coterie.serving.models.model import MAX_BYTES_PER_TOKEN

if TYPE_CHECKING:
    from coterie.serving.models.language_model import LanguageModel

MIN_REFUSED_BYTES = 1 << 16  # A shorter prompt is quick to tokenize.
DEFAULT_COMPLETION_TOKENS = 16  # as in OpenAI's API
# With a small stride, requests with consecutive seeds would get some of the same choices.
SEED_STRIDE = 0x9E3779B97F4A7C15


def make_choices(
    parameters: ChatParameters | CompletionParameters, model: LanguageModel, seed: int
) -> list[Choice]:
    """Return the choices of a response, in order, or raise `InvalidRequest`."""
    fields, reader, prefix = parameters.sampling_fields(), None, ""
    if isinstance(parameters, ChatParameters):
        request, reader = _chat_request(parameters, model)
        requests, prefix = [request], " " if model.starts_with_space else ""
    else:
        requests = [_text_request(prompt, parameters, model) for prompt in parameters.prompts()]
    choices = [
        Choice(
            replace(
                request,
                sampling=model.sampling(**fields, seed=(seed + number * SEED_STRIDE) % (1 << 63)),
                stop=(*request.stop, *parameters.stop),
                ignore_eos=parameters.ignore_eos,
            ),
            reader and replace(reader),
            prefix,
        )
        for request in requests
        for number in range(parameters.n)
    ]
    for choice in choices[:: parameters.n]:
        model.engine.limits.check(choice.request)
    return choices


def _text_request(
    prompt: str | list[int], parameters: CompletionParameters, model: LanguageModel
) -> Request:
    _check_size(prompt, model)
    tokens = model.tokenize(prompt) if isinstance(prompt, str) else tuple(prompt)
    max_tokens = parameters.max_tokens or model.max_tokens or DEFAULT_COMPLETION_TOKENS
    return Request(tokens, max_tokens=max_tokens, logprobs=parameters.logprobs)


def _chat_request(
    parameters: ChatParameters, model: LanguageModel
) -> tuple[Request, CallReader | None]:
    parameters.check()
    tools = parameters.tools if parameters.tool_choice == "auto" else []
    _check_size([[*map(_without_images, parameters.messages)], tools], model)
    try:
        request = model.chat_request(parameters.messages, tools)
    except JobError as error:
        raise InvalidRequest(str(error), "messages") from None
    request = replace(
        request,
        max_tokens=parameters.max_completion_tokens or parameters.max_tokens or model.max_tokens,
        logprobs=parameters.top_logprobs if parameters.logprobs else None,
    )
    if not tools:
        return request, None
    reader = _call_reader(parameters, model.tokenizer)
    markers = reader.format.opening + reader.format.closing
    added = model.tokenizer.added_tokens_decoder.values()
    is_special = any(token.special and token.content in markers for token in added)
    return replace(request, skip_special_tokens=not is_special), reader


def _without_images(message: dict[str, Any]) -> dict[str, Any]:
    if not isinstance(parts := message.get("content"), list):
        return message
    return {**message, "content": [part for part in parts if not is_image_part(part)]}


def _call_reader(parameters: ChatParameters, tokenizer: Any) -> CallReader:
    def render(response: dict[str, Any]) -> str:
        messages = [{"role": "user", "content": "Call the tool."}, response]
        return render_text(tokenizer, messages, [PROBE_TOOL], is_prompt=False)

    if (call_format := find_call_format(render)) is None:
        raise InvalidRequest(
            "The model's chat template does not write tool calls as JSON, so they cannot be read "
            "from its response. Remove `tools`, or use another model.",
            "tools",
        )
    names = {tool["function"]["name"] for tool in parameters.tools}
    return CallReader(call_format, names, None if parameters.parallel_tool_calls else 1)


def _check_size(prompt: Any, model: LanguageModel) -> None:
    """Refuse a huge prompt without tokenizing it, which would take a second for each megabyte."""
    num_bytes, context_tokens = len(orjson.dumps(prompt)), model.engine.limits.context_tokens
    if num_bytes > max(MIN_REFUSED_BYTES, context_tokens * MAX_BYTES_PER_TOKEN):
        raise ContextExceeded(
            f"The prompt has {num_bytes:,} bytes, which is too long for the model's context of "
            f"{context_tokens} tokens. Shorten it.",
            "prompt",
        )
