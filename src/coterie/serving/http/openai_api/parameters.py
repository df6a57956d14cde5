"""The bodies of requests for chat completions, text completions and embeddings."""

# Pydantic copies mutable defaults.
# ruff: noqa: RUF012

from __future__ import annotations

from typing import Annotated, Any, ClassVar

from pydantic import BaseModel, Field, field_validator

from coterie.config.validation import quoted_value
from coterie.serving.http.generation.chat import JSON_OBJECT, Chat, Decoding, output_rules
from coterie.serving.http.parameters import (
    Count,
    Json,
    Parameters,
    SamplingParameters,
    StopStrings,
    invalid,
    unsupported,
)

MAX_CHOICES = 32  # for all prompts of a request together
MAX_EMBEDDED_TEXTS = 2048


class OpenAiParameters(Parameters):
    """The parameters that OpenAI's routes accept without applying them."""

    HARMLESS = (
        *("user", "metadata", "store", "service_tier", "safety_identifier", "prediction"),
        *("prompt_cache_key", "prompt_cache_options", "prompt_cache_retention"),
    )
    NEUTRAL: ClassVar = {
        "best_of": 1,
        "echo": False,
        "suffix": "",
        "modalities": ["text"],
        "response_format": {"type": "text"},
        "reasoning_effort": "none",
        "verbosity": "medium",
    }
    REMEDIES: ClassVar = {
        "functions": "Send them as `tools`.",
        "function_call": "Use `tool_choice`.",
    }


class StreamOptions(BaseModel):
    """The options of a streamed response."""

    include_usage: bool | None = None


class GenerationParameters(OpenAiParameters, SamplingParameters):
    """The parameters that chat completions and text completions share."""

    n: Annotated[int, Field(ge=1, le=MAX_CHOICES)] = 1
    stop: StopStrings = []
    logit_bias: dict[str, float] = {}
    ignore_eos: bool = False
    stream_options: StreamOptions = StreamOptions()

    @field_validator("stop", mode="before")
    @classmethod
    def _list_one_string(cls, value: Any) -> Any:
        return [value] if isinstance(value, str) else value

    def decoding(self, max_tokens: int | None, logprobs: int | None) -> Decoding:
        """Return how the choices are generated."""
        if wrong := [key for key in self.logit_bias if not key.isdecimal() or len(key) > 9]:
            raise invalid(
                f"`logit_bias` has the key {quoted_value(wrong[0])}. Use token ids as keys.",
                "logit_bias",
            )
        biases = tuple((int(token), bias) for token, bias in self.logit_bias.items())
        sampling = {**self.sampling_fields(), "logit_bias": biases}
        return Decoding(sampling, max_tokens, self.stop, self.ignore_eos, logprobs, self.n)


class ChatParameters(GenerationParameters):
    """The body of a request for a chat completion."""

    messages: Annotated[list[Json], Field(min_length=1)]
    max_tokens: Count | None = None
    max_completion_tokens: Count | None = None
    logprobs: bool = False
    top_logprobs: Annotated[int, Field(ge=0, le=20)] = 0
    tools: list[Json] = []
    tool_choice: Any = "auto"
    parallel_tool_calls: bool = True
    separate_reasoning: bool = False
    response_format: Json = {"type": "text"}
    reasoning_effort: str | None = None
    chat_template_kwargs: Json | None = None
    continue_final_message: bool | None = None

    def chat(self) -> Chat:
        """Translate the request, or raise `Refusal`."""
        self._check()
        schema = self._schema()
        max_tokens = self.max_completion_tokens or self.max_tokens
        settings = (self.tools, self.reasoning_effort, self.chat_template_kwargs)
        return Chat(
            self.messages,
            output_rules(self.tools, self.tool_choice, self.parallel_tool_calls, schema),
            self.decoding(max_tokens, self.top_logprobs if self.logprobs else None),
            self.reasoning_effort,
            self.chat_template_kwargs,
            # A client that sends none of these settings may only read the text of the message.
            separates_reasoning=schema is not None or any(settings) or self.separate_reasoning,
            continues=self.continue_final_message,
        )

    def _check(self) -> None:
        if self.top_logprobs and not self.logprobs:
            raise invalid("`top_logprobs` needs `logprobs`. Set it to true.", "top_logprobs")
        if len({self.max_tokens, self.max_completion_tokens} - {None}) > 1:
            raise invalid(
                "`max_tokens` and `max_completion_tokens` differ. Send only one of them.",
                "max_tokens",
            )
        last = self.messages[-1]
        if self.continue_final_message and (
            last.get("role") != "assistant" or last.get("tool_calls")
        ):
            raise invalid(
                "Only a message of the assistant without tool calls can be continued. End the "
                "conversation with one, or remove `continue_final_message` and "
                "`add_generation_prompt`.",
                "continue_final_message",
            )
        for index, tool in enumerate(self.tools):
            function = tool.get("function")
            if not isinstance(function, dict) or not isinstance(function.get("name"), str):
                raise invalid(
                    f"`tools[{index}]` is not a function with a name. Send it as "
                    '{"type": "function", "function": {"name": ..., "parameters": ...}}.',
                    "tools",
                )

    def _schema(self) -> Json | None:
        match self.response_format:
            case {"type": "text"}:
                return None
            case {"type": "json_schema", "json_schema": {"schema": dict(schema)}}:
                return schema
            case {"type": "json_object", **others} if not others:
                return JSON_OBJECT
        raise unsupported(
            "response_format",
            self.response_format,
            'Send {"type": "json_object"}, or {"type": "json_schema", "json_schema": '
            '{"schema": ...}}.',
        )


class CompletionParameters(GenerationParameters):
    """The body of a request for a text completion."""

    prompt: Any
    suffix: str = ""
    echo: bool = False
    max_tokens: Annotated[int, Field(ge=0)] | None = None
    logprobs: Annotated[int, Field(ge=0, le=20)] | None = None

    def check(self) -> None:
        """Raise `Refusal` for parameters that contradict each other."""
        if self.max_tokens == 0 and not self.echo:
            raise invalid(
                "`max_tokens` is 0. Set it to 1 or more, or set `echo` to score the prompt.",
                "max_tokens",
            )
        if self.suffix and self.echo:
            raise invalid("`suffix` cannot be combined with `echo`. Remove one.", "suffix")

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


class EmbeddingParameters(OpenAiParameters):
    """The body of a request for embeddings."""

    input: Any
    encoding_format: str = "float"
    dimensions: Count | None = None
    truncate_prompt_tokens: int | None = None  # as in vLLM, where -1 means the model's limit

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


def _are_token_ids(value: Any) -> bool:
    return isinstance(value, list) and all(type(each) is int for each in value)
