"""Implements `coterie.generate`."""

from __future__ import annotations

import warnings
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Literal, TypedDict, Unpack, overload

from pydantic import NonNegativeFloat, NonNegativeInt, PositiveInt

from coterie.errors import JobError
from coterie.launch.inference.chat import ChatSettings, open_conversation
from coterie.launch.options import checked_options
from coterie.llm.chat.chat_template import check_text
from coterie.llm.chat.history import checked_history
from coterie.llm.responses.events import ResponseText
from coterie.runs.folder.find_run import DEFAULT_RUNS_FOLDER
from coterie.runs.folder.run_argument import Run, name_of_argument
from coterie.serving.models.language_model import LanguageModel
from coterie.serving.models.model import cut_off_warning

Prompt = str | Sequence[Mapping[str, Any]]


class Options(TypedDict, total=False):
    """The keyword arguments of `generate`."""

    system: str
    max_tokens: PositiveInt
    temperature: NonNegativeFloat
    seed: NonNegativeInt
    step: str | int
    device: str
    agents: PositiveInt
    stages: PositiveInt | Literal["auto"]
    memory: str
    bits: Literal[32, 16, 8, 4]
    speculation: bool
    draft: Any
    context: PositiveInt
    runs: str | Path


@overload
def generate(model: Run, prompt: Prompt, **options: Unpack[Options]) -> str: ...  # type: ignore[overload-overlap]
@overload
def generate(model: Run, prompt: Sequence[Prompt], **options: Unpack[Options]) -> list[str]: ...
def generate(model: Run, prompt: Any, **options: Unpack[Options]) -> str | list[str]:
    """Generate a language model's response to a prompt, or to each prompt of a list.

    Each call loads the model, so pass many prompts together. A response does not depend on the
    other prompts, and equal prompts with the same `seed` get equal responses.

    Args:
        model: The result of `coterie.finetune`, the name or folder of a run, a model or adapter
            folder, a GGUF file, or a name on the Hugging Face Hub.
        prompt: A text, a list of messages with `role` and `content`, or a list of such prompts. A
            text is a user's message if the model has a chat template or `system` is given.
            Otherwise the model continues it. It also continues a final message of the assistant.
        **options: These options of `coterie chat`: `system`, `max_tokens`, `temperature`, `seed`,
            `context`, `step`, `device`, `runs`, `speculation`, `draft`, and for a large model
            `agents`, `stages`, `memory` and `bits`. By default, the run's best weights generate up
            to 1,024 tokens greedily.

    Returns:
        The response, or a list of responses. Each has a `finish_reason`, which is `length` if it
        was cut off.

    Raises:
        JobError: If a prompt or an option is invalid, or the model cannot generate text.
    """
    given = checked_options("coterie.generate", options, Options)
    runs = Path(given.pop("runs", DEFAULT_RUNS_FOLDER))
    given |= {name: str(given[name]) for name in ("step", "stages") if name in given}
    if "draft" in given:
        given["draft"] = name_of_argument(given["draft"], "draft")
    settings = ChatSettings(**given)
    if isinstance(prompt, bytes) or not isinstance(prompt, Sequence):
        raise JobError(f"`prompt` is a {type(prompt).__name__}. Pass a text or a list.")
    is_single = isinstance(prompt, str) or (len(prompt) > 0 and isinstance(prompt[0], Mapping))
    prompts = [_checked(each, settings.system) for each in ([prompt] if is_single else prompt)]
    with open_conversation(name_of_argument(model, "model"), settings, runs) as conversation:
        texts = _respond(conversation.model, prompts, settings)
    return texts[0] if is_single else texts


def _checked(prompt: object, system: str) -> Prompt:
    """Validate a prompt, and add the system message to it."""
    if isinstance(prompt, str):
        if not check_text(prompt, "A prompt"):
            raise JobError("A prompt is empty. Pass some text for the model to respond to.")
        if not system:
            return prompt
        prompt = [{"role": "user", "content": prompt}]
    messages = checked_history(prompt)
    if system and messages[0]["role"] == "system":
        raise JobError("A prompt has its own system message. Remove it, or remove `system`.")
    return [{"role": "system", "content": system}, *messages] if system else messages


def _respond(model: LanguageModel, prompts: Sequence[Prompt], settings: ChatSettings) -> list[str]:
    requests = []
    max_tokens = settings.max_tokens_for(model)
    for each in prompts:
        if isinstance(each, str):
            request = model.text_request(each)
        else:
            request = model.chat_request(each, folder=Path(), continues=True)
        model.engine.limits.check(request)
        requests.append(
            replace(request, sampling=settings.sampling_for(model), max_tokens=max_tokens)
        )
    responses = model.run_requests(requests)
    if num_cut := sum(outputs[-1].finish_reason == "length" for outputs in responses):
        text = cut_off_warning(num_cut, len(responses), max_tokens, "`max_tokens` or `context`")
        warnings.warn(text, stacklevel=3)
    marked: list[str] = []
    for prompt, request, outputs in zip(prompts, requests, responses, strict=True):
        text = model.parse(request, outputs).text
        continues = request.prefill or (isinstance(prompt, str) and not model.applies_template)
        marked.append(
            ResponseText.of(text if continues else text.lstrip(), outputs[-1].finish_reason)
        )
    return marked
