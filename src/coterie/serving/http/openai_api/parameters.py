"""Reads the bodies of OpenAI requests. A parameter is applied, known to be harmless, or refused."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated, Any, TypeVar

from pydantic import BaseModel, ConfigDict, Field, ValidationError, field_validator

from coterie.config.validation import quoted_value
from coterie.serving.http.body import Body
from coterie.serving.http.response import Refusal
from coterie.serving.http.tensors import explain, parse_json

MAX_CHOICES = 32  # for all prompts of a request together
MAX_STOP_STRINGS, MAX_STOP_CHARACTERS = 16, 1000
MAX_EMBEDDED_TEXTS = 2048
# These concern billing, storage or speed, and never change the response.
HARMLESS = frozenset(
    {
        *("user", "metadata", "store", "service_tier", "safety_identifier", "prediction"),
        *("prompt_cache_key", "prompt_cache_options", "prompt_cache_retention"),
    }
)
# These are supported only with the value that turns them off.
NEUTRAL: Mapping[str, Any] = {
    "best_of": 1,
    "echo": False,
    "suffix": "",
    "modalities": ["text"],
    "response_format": {"type": "text"},
    "reasoning_effort": "none",
}

Count = Annotated[int, Field(ge=1)]


class Parameters(BaseModel):
    """The parameters that all routes have."""

    model_config = ConfigDict(strict=True, frozen=True, allow_inf_nan=False)

    model: str = ""


class StreamOptions(BaseModel):
    """The options of a streamed response."""

    include_usage: bool | None = None


class SamplingParameters(Parameters):
    """The fields of `Sampling`. The model's generation config supplies those that are missing."""

    temperature: float | None = None
    top_p: float | None = None
    top_k: int | None = None
    min_p: float | None = None
    presence_penalty: float | None = None
    frequency_penalty: float | None = None
    repetition_penalty: float | None = None


class GenerationParameters(SamplingParameters):
    """The parameters that chat completions and text completions share."""

    max_tokens: Count | None = None
    n: Annotated[int, Field(ge=1, le=MAX_CHOICES)] = 1
    seed: int | None = None
    stop: Annotated[
        list[Annotated[str, Field(max_length=MAX_STOP_CHARACTERS)]],
        Field(max_length=MAX_STOP_STRINGS),
    ] = []
    logit_bias: dict[str, float] = {}
    ignore_eos: bool = False
    stream: bool = False
    stream_options: StreamOptions = StreamOptions()

    @field_validator("stop", mode="before")
    @classmethod
    def _list_one_string(cls, value: Any) -> Any:
        return [value] if isinstance(value, str) else value

    def sampling_fields(self) -> dict[str, Any]:
        """Return the fields of `Sampling` that the request sets, other than the seed."""
        names = SamplingParameters.model_fields.keys() - Parameters.model_fields.keys()
        if wrong := [key for key in self.logit_bias if not key.isdecimal() or len(key) > 9]:
            raise invalid(
                f"`logit_bias` has the key {quoted_value(wrong[0])}. Use token ids as keys.",
                "logit_bias",
            )
        biases = tuple((int(token), bias) for token, bias in self.logit_bias.items())
        given = self.model_dump(include=names, exclude_none=True)
        if given.get("top_k") == -1:  # how clients of vLLM turn it off
            given["top_k"] = 0
        return {**given, "logit_bias": biases}


class ChatParameters(GenerationParameters):
    """The body of a request for a chat completion."""

    messages: Annotated[list[dict[str, Any]], Field(min_length=1)]
    max_completion_tokens: Count | None = None
    logprobs: bool = False
    top_logprobs: Annotated[int, Field(ge=0, le=20)] = 0
    tools: list[dict[str, Any]] = []
    tool_choice: Any = "auto"
    parallel_tool_calls: bool = True

    def check(self) -> None:
        """Raise `Refusal` for parameters that contradict each other or cannot be guaranteed."""
        if self.top_logprobs and not self.logprobs:
            raise invalid("`top_logprobs` needs `logprobs`. Set it to true.", "top_logprobs")
        if len({self.max_tokens, self.max_completion_tokens} - {None}) > 1:
            raise invalid(
                "`max_tokens` and `max_completion_tokens` differ. Send only one of them.",
                "max_tokens",
            )
        if self.tool_choice not in ("auto", "none"):
            raise unsupported("tool_choice", self.tool_choice, 'Use "auto" or "none".')
        for index, tool in enumerate(self.tools):
            function = tool.get("function")
            if not isinstance(function, dict) or not isinstance(function.get("name"), str):
                raise invalid(
                    f"`tools[{index}]` is not a function with a name. Send it as "
                    '{"type": "function", "function": {"name": ..., "parameters": ...}}.',
                    "tools",
                )
            if function.get("strict"):
                raise unsupported(f"tools[{index}].function.strict", True, "Remove it.")


class CompletionParameters(GenerationParameters):
    """The body of a request for a text completion."""

    prompt: Any
    logprobs: Annotated[int, Field(ge=0, le=20)] | None = None

    def prompts(self) -> list[str | list[int]]:
        """Return the prompts, each of which is a text or a list of token ids."""
        is_one = not isinstance(self.prompt, list) or _are_token_ids(self.prompt)
        prompts = [self.prompt] if is_one else self.prompt
        if not all(isinstance(each, str) or _are_token_ids(each) for each in prompts):
            raise invalid(
                "`prompt` must be a text, a list of token ids, or a list of either.", "prompt"
            )
        if len(prompts) * self.n > MAX_CHOICES:
            raise invalid(
                f"The request asks for {len(prompts) * self.n} completions, and the limit is "
                f"{MAX_CHOICES}. Divide it into several requests.",
                "prompt",
            )
        return [*prompts]


class EmbeddingParameters(Parameters):
    """The body of a request for embeddings."""

    input: Any
    encoding_format: str = "float"
    dimensions: Count | None = None

    def texts(self) -> list[str]:
        """Return the texts to embed."""
        texts = self.input if isinstance(self.input, list) else [self.input]
        # Clients compute token ids with OpenAI's tokenizer, which is not this model's.
        if not texts or not all(isinstance(text, str) and text for text in texts):
            raise invalid(
                "`input` must be a text or a list of texts, none of them empty. Token ids are not "
                "supported.",
                "input",
            )
        if len(texts) > MAX_EMBEDDED_TEXTS:
            raise invalid(
                f"`input` has {len(texts)} texts. Send at most {MAX_EMBEDDED_TEXTS} at a time.",
                "input",
            )
        return texts


P = TypeVar("P", bound=Parameters)


def read_parameters(kind: type[P], body: Body, model_name: str) -> P:
    """Parse a request for the served model, or raise `Refusal`. A null counts as missing.

    >>> read_parameters(CompletionParameters, b'{"prompt": "Hi", "stop": "."}', "tiny").stop
    ['.']
    """
    data = parse_json(body)
    if not isinstance(data, dict):
        raise Refusal(400, f"The body must be a JSON object, not {quoted_value(data)}.")
    given = {name: value for name, value in data.items() if value is not None}
    for name, value in given.items():
        if name in NEUTRAL and value != NEUTRAL[name]:
            raise unsupported(name, value, "Remove it.")
        if name not in kind.model_fields and name not in HARMLESS and name not in NEUTRAL:
            message = f"The parameter {quoted_value(name)} is not supported. Remove it."
            raise invalid(message, name, "unsupported_parameter")
    try:
        parameters = kind.model_validate(given)
    except ValidationError as error:
        raise invalid(_explain(error), str(error.errors()[0]["loc"][0])) from None
    # A model from the Hub is served without its owner's name.
    if model_name not in (parameters.model or model_name, parameters.model.rpartition("/")[2]):
        raise Refusal(
            404,
            f"There is no model {parameters.model!r:.80}. This server serves {model_name!r}.",
            parameter="model",
            code="model_not_found",
        )
    return parameters


def invalid(message: str, parameter: str, code: str | None = None) -> Refusal:
    """Return the 400 error for a parameter."""
    return Refusal(400, message, parameter=parameter, code=code)


def unsupported(name: str, value: Any, remedy: str) -> Refusal:
    """Return the 400 error for a value that is valid in OpenAI's API, but not supported here."""
    message = f"The value {quoted_value(value)} of `{name}` is not supported. {remedy}"
    return invalid(message, name, "unsupported_value")


def _explain(error: ValidationError) -> str:
    first = error.errors()[0]
    if " should have " not in first["msg"]:
        return explain(error)
    return f"{first['loc'][0]} must have {first['msg'].partition(' should have ')[2]}."


def _are_token_ids(value: Any) -> bool:
    return isinstance(value, list) and all(type(each) is int for each in value)
