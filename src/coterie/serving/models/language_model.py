"""A causal language model as `predict` and `serve` use it, for texts, chats and token ids."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from coterie.config.chat_options import Vision
from coterie.data.pretrained.loading import max_positions
from coterie.data.samples.arrays import TensorSpec
from coterie.errors import JobError
from coterie.llm.chat.chat_template import PLAIN_TEMPLATE
from coterie.llm.constraints.constrain import constrained
from coterie.llm.constraints.rules import OutputRules
from coterie.llm.generation.adapters import selecting
from coterie.llm.generation.base_engine import BaseEngine, end_tokens, model_context_tokens
from coterie.llm.generation.engine import Engine, EngineOptions
from coterie.llm.generation.plain_engine import PlainEngine, is_faster_without_preparation
from coterie.llm.generation.request import Output, Request, Sampling
from coterie.llm.generation.speculation.draft_model import DraftModel
from coterie.llm.generation.text import as_outputs, token_bytes
from coterie.llm.generation.whole_model import UnsupportedModel
from coterie.llm.responses.chat_format import ChatFormat, Options
from coterie.llm.responses.events import Parsed, ResponseText
from coterie.llm.responses.markup import CallFormat, Markup
from coterie.llm.responses.parser import ResponseParser
from coterie.llm.responses.reader import ResponseReader
from coterie.machine.dependencies.torch_modules import device_of
from coterie.serving.inputs.preprocessing import Preprocessing, as_tensor, as_text
from coterie.serving.inputs.prompt_size import check_size
from coterie.serving.models.huggingface import MASK, TOKENS, TextGenerator
from coterie.serving.models.model import CUT_OFF, NOTICE, Arrays, Context
from coterie.serving.models.torch_model import OUTPUT, TorchModel, as_array
from coterie.tasks.datasets.data_signature import INPUT

MAX_RESPONSE_TOKENS = 512  # for a chat model, which usually ends its response earlier
NEXT_TURNS = ("\n\nUser:", "\nUser:")  # A base model continues the plain template with these.
TOKEN_INPUTS = tuple(TensorSpec(name, "INT64", (-1, -1)) for name in (TOKENS, MASK))
SAMPLING_SETTINGS = ("temperature", "top_p", "top_k", "min_p")
# The settings of a generation config that the engine applies, or that do not affect greedy text.
ENGINE_SETTINGS = frozenset(
    {
        *SAMPLING_SETTINGS,
        *("do_sample", "repetition_penalty", "max_new_tokens", "max_length"),
        *("bos_token_id", "eos_token_id", "pad_token_id", "use_cache", "cache_implementation"),
        *("output_attentions", "output_hidden_states", "transformers_version"),
    }
)

_LOGGER = logging.getLogger("coterie.serving")


@dataclass(frozen=True)
class LanguageModel(TextGenerator):
    """Responds to texts greedily, and to token ids with their logits.

    If the tokenizer has a chat template, a text is a user's message. Otherwise it is continued.
    """

    applies_template: bool = False  # to the texts that `predict` gets
    vision: Vision | None = None  # None if the model reads only text
    separates_reasoning: bool = False  # from the answer, whatever a request says
    # Describes the same module as a function from tokens to logits, which can be exported.
    as_torch_model: Callable[[], TorchModel] | None = field(default=None, repr=False)
    async_engine: Any = field(default=None, repr=False)  # set by a server, which owns the engine
    draft: DraftModel | None = field(default=None, repr=False)  # for its engine
    adapter: str = ""  # its name among the module's adapters, if the module has several
    others: tuple[LanguageModel, ...] = ()  # The first of those adapters lists the rest.
    _tokenizers: Mapping[str, Any] = field(default_factory=dict, repr=False)  # by adapter
    # Holds the engine, or the reason why there is none. Renamed copies of the model share it.
    _engine: list[BaseEngine | str] = field(default_factory=list, repr=False)

    preprocessing = Preprocessing(TextGenerator.inputs, dict, (TOKEN_INPUTS[:1], TOKEN_INPUTS))

    def with_others(self, others: Sequence[LanguageModel]) -> LanguageModel:
        """Join the models of a module's other adapters, so that all use one engine."""
        tokenizers = {each.adapter: each.tokenizer for each in (self, *others)}
        joined = (replace(each, _tokenizers=tokenizers, _engine=self._engine) for each in others)
        return replace(self, _tokenizers=tokenizers, others=tuple(joined))

    def start_engine(
        self, max_running: int = EngineOptions.max_running, speculates: bool = True, **more: Any
    ) -> str:
        """Build the engine unless it exists. Return why the model cannot have one, or else "".

        `more` has further fields of `EngineOptions`.
        """
        if not self._engine:
            try:
                options = EngineOptions(
                    max_running, speculates=speculates, draft=self.draft, **more
                )
                self._engine.append(Engine(self.module, self.tokenizer, options, self._tokenizers))
            except UnsupportedModel as error:
                self._engine.append(str(error))
        return self._engine[0] if isinstance(self._engine[0], str) else ""

    def expect_few_tokens(self, num_tokens: int) -> None:
        """Generate without preparing an engine, if that is faster for this many tokens in all."""
        if not self._engine and is_faster_without_preparation(self.module, num_tokens):
            self._engine.append(PlainEngine(self.module.float(), self.tokenizer))

    @property
    def engine(self) -> BaseEngine:
        """The generation engine. It is built on demand, because it prevents an export."""
        if obstacle := self.start_engine():
            raise JobError(obstacle)
        assert isinstance(self._engine[0], BaseEngine)
        return self._engine[0]

    @property
    def context(self) -> Context:
        """The length of the engine's context, and that of the model's whole context."""
        return Context(self.engine.limits.context_tokens, self._whole_tokens)

    @cached_property
    def _whole_tokens(self) -> int:
        return model_context_tokens(self.module.config.get_text_config())

    @cached_property
    def end_tokens(self) -> frozenset[int]:
        """The tokens that end a response."""
        return end_tokens(self.module.generation_config, self.tokenizer)

    @cached_property
    def needs_generate(self) -> bool:
        """Whether the generation config has settings, such as beams, that the engine lacks."""
        settings = self.module.generation_config.to_diff_dict()
        return any(name not in ENGINE_SETTINGS and name[0] != "_" for name in settings)

    @property
    def starts_with_space(self) -> bool:
        """Whether the template leaves the space before a response for the model to generate."""
        return str(self.tokenizer.chat_template or PLAIN_TEMPLATE).endswith(PLAIN_TEMPLATE)

    @property
    def default_max_tokens(self) -> int:
        is_set = self.max_tokens or self.module.generation_config.max_new_tokens
        if self.applies_template and not is_set:
            return MAX_RESPONSE_TOKENS
        return super().default_max_tokens

    def special_tokens(self) -> dict[str, Any]:
        padding = self.tokenizer.pad_token_id
        padding = min(self.end_tokens, default=0) if padding is None else padding
        return {"pad_token_id": padding, "eos_token_id": [*self.end_tokens] or None}

    def token_bytes(self, token: int) -> bytes:
        return token_bytes(self.tokenizer, token)

    def sampling(self, **given: Any) -> Sampling:
        """Complete the given fields with those that the model's generation config recommends."""
        config = self.module.generation_config
        names = ("repetition_penalty", *(SAMPLING_SETTINGS if config.do_sample else ()))
        known = {name: value for name in names if (value := getattr(config, name)) is not None}
        return Sampling(**known | given)

    def tokenize(self, text: str) -> tuple[int, ...]:
        """Return the token ids of a text that is to be continued."""
        check_size(text, self._whole_tokens)
        return tuple(self.tokenizer(text, verbose=False)["input_ids"]) if text else ()

    def chat_request(
        self,
        messages: Sequence[Mapping[str, Any]],
        tools: Sequence[Mapping[str, Any]] | None = None,
        folder: Path | None = None,
        options: Options = None,
        continues: bool = False,
    ) -> Request:
        """Return a request for the assistant's next message. Images may be files in `folder`.

        With `continues`, a final message of the assistant is continued instead.
        """
        check_size([messages, tools], self._whole_tokens)
        request = self.chat_format.request(messages, tools, self.vision, folder, options, continues)
        return replace(request, stop=() if self.tokenizer.chat_template else NEXT_TURNS)

    @cached_property
    def chat_format(self) -> ChatFormat:
        return ChatFormat(self.tokenizer, self.end_tokens)

    @property
    def call_format(self) -> CallFormat | None:
        """The format of tool calls, or None if the model has none."""
        return self.chat_format.calls

    def template_options(self, effort: str | None, kwargs: Options) -> dict[str, Any]:
        """Return the `options` of a chat request, or raise `InvalidRequest`."""
        return self.chat_format.options(effort, kwargs)

    def markup(self, request: Request, options: Options = None) -> Markup:
        """Return how the response to a chat request marks its thoughts and calls."""
        return self.chat_format.markup(request, options)

    def constrained(self, request: Request, rules: OutputRules, markup: Markup | None) -> Request:
        """Return a request whose response follows the rules. This can block for seconds."""
        return constrained(request, rules, markup or Markup(), self.tokenizer, self.end_tokens)

    def reader(
        self,
        request: Request,
        tools: Sequence[Mapping[str, Any]] = (),
        options: Options = None,
        separates_reasoning: bool = False,
        max_calls: int | None = None,
        is_json: bool = False,
    ) -> ResponseReader:
        """Return a reader for one response to a chat request."""
        drops_space = request.prefill == "space" if request.prefill else self.starts_with_space
        prefix = " " if drops_space else ""
        separates_reasoning = separates_reasoning or request.prefill == "reasoning"
        if not (tools or separates_reasoning or is_json or self.always_separates_reasoning):
            return ResponseReader(dropped_prefix=prefix)
        parser = ResponseParser(self.markup(request, options), tools, max_calls, is_json)
        special = self.chat_format.special_tokens if request.skip_special_tokens else {}
        return ResponseReader(parser, special, self.end_tokens, prefix)

    @property
    def always_separates_reasoning(self) -> bool:
        """Whether reasoning never stays in the text, where it needs visible tags."""
        return self.separates_reasoning or self.chat_format.hides_thought_markers

    def parse(self, request: Request, outputs: Sequence[Output]) -> Parsed:
        """Return the reasoning and the text of a whole response. Calls stay in the text."""
        reader = self.reader(request)
        parsed = (reader if request.prefill else replace(reader, dropped_prefix="")).read(outputs)
        reason = outputs[-1].finish_reason if outputs else None
        return parsed._replace(text=ResponseText.of(parsed.text, reason))

    def text_requests(self, inputs: Arrays) -> list[Request] | None:
        """Return the engine's requests for the inputs of `predict`, or None if it is not used."""
        if INPUT not in inputs or self.needs_generate or self.start_engine():
            return None
        return [self.greedy(self.text_request(as_text(raw))) for raw in inputs[INPUT]]

    def greedy(self, request: Request) -> Request:
        """Check a request, and give it the settings of `predict`."""
        request = replace(request, adapter=self.adapter)
        if not self.start_engine():
            self.engine.limits.check(request)
        sampling = self.sampling(temperature=0.0)
        return replace(request, sampling=sampling, max_tokens=self.default_max_tokens)

    def respond(self, requests: Sequence[Request]) -> list[Parsed]:
        """Return the responses to greedy requests, even if the engine cannot generate them."""
        has_images = any(request.images for request in requests)
        if has_images or not (self.needs_generate or self.start_engine()):
            return self._generate(requests)
        return [self._search(self._padded([each.prompt]))[0] for each in requests]

    def generate_tokens(self, encoded: Any) -> Any:
        with selecting(self.adapter):
            return super().generate_tokens(encoded)

    def continue_tokens(self, encoded: Any) -> list[str]:
        return [str(response.text) for response in self._search(encoded)]

    def _search(self, encoded: Any) -> list[Parsed]:
        """Respond with the model's own `generate`, which has settings that the engine lacks."""
        rows = self.generate_tokens(encoded).tolist()
        limit = self._num_new_tokens(encoded[TOKENS].shape[1])
        responses = []
        for prompt, row in zip(encoded[TOKENS].tolist(), rows, strict=True):
            if self.always_separates_reasoning:
                request = Request(tuple(prompt))
                parsed = self.parse(request, as_outputs(self.tokenizer, request, row))
            else:
                parsed = Parsed("", self.tokenizer.decode(row, skip_special_tokens=True), [])
            is_cut = len(row) >= limit and {*row}.isdisjoint(self.end_tokens)
            text = ResponseText.of(parsed.text, "length" if is_cut else "stop")
            responses.append(parsed._replace(text=text))
        return responses

    def predict(self, inputs: Arrays) -> dict[str, NDArray[Any]]:
        """Generate a response to each text, or compute the logits of token ids."""
        if TOKENS in inputs:
            return {OUTPUT: self._logits(inputs)}
        if (requests := self.text_requests(inputs)) is None:
            return super().predict(inputs)
        return self.text_outputs(self.generate(requests))

    def text_outputs(self, texts: Sequence[str]) -> dict[str, NDArray[Any]]:
        """Return the outputs of `predict` for the texts that the engine has generated."""
        prefix = " " if self.applies_template and self.starts_with_space else ""
        return {OUTPUT: np.array([text.removeprefix(prefix) for text in texts], dtype=object)}

    def cut_off_notices(self, texts: Sequence[str]) -> dict[str, NDArray[Any]]:
        """Return the output that says which responses of `parse` were cut off, if any were."""
        are_cut = [isinstance(t, ResponseText) and t.finish_reason == "length" for t in texts]
        notice = (
            f"The response {CUT_OFF} {self.default_max_tokens} tokens or at the end of the "
            "context. Allow longer ones with --use max_tokens=N."
        )
        notices = np.array([notice * is_cut for is_cut in are_cut], dtype=object)
        return {NOTICE: notices} if self.applies_template and any(are_cut) else {}

    def generate(self, requests: Sequence[Request]) -> list[str]:
        """Return the text of each response, and warn about those that are cut off."""
        texts = [response.text for response in self._generate(requests)]
        if len(notices := self.cut_off_notices(texts).get(NOTICE, ())):
            _LOGGER.warning("%s", max(notices))
        return texts

    def _generate(self, requests: Sequence[Request]) -> list[Parsed]:
        responses = self.run_requests(requests)
        return [self.parse(*each) for each in zip(requests, responses, strict=True)]

    def encode(self, texts: list[str]) -> Any:
        """Pad the prompts for `generate`, without changing the tokenizer that threads share."""
        return self._padded([self.text_request(text).prompt for text in texts])

    def _padded(self, prompts: Sequence[Sequence[int]]) -> dict[str, torch.Tensor]:
        length = max(map(len, prompts))
        padding = self.special_tokens()["pad_token_id"]
        rows = {
            TOKENS: [[padding] * (length - len(each)) + [*each] for each in prompts],
            MASK: [[0] * (length - len(each)) + [1] * len(each) for each in prompts],
        }
        return {name: torch.tensor(v, device=device_of(self.module)) for name, v in rows.items()}

    def text_request(self, text: str) -> Request:
        """Return a request that responds to a text, or else continues it."""
        if self.applies_template and text:
            return self.chat_request([{"role": "user", "content": text}])
        return Request(self.tokenize(text))

    def run_requests(self, requests: Sequence[Request]) -> list[list[Output]]:
        """Generate all responses together, and return the outputs of each."""
        responses: dict[int, list[Output]] = {self.engine.add(each): [] for each in requests}
        try:
            while self.engine.num_requests:
                for number, output in self.engine.step():
                    if isinstance(output, Exception):
                        raise output
                    responses[number].append(output)
        except BaseException:
            self.engine.reset()
            raise
        return [*responses.values()]

    def _logits(self, inputs: Arrays) -> NDArray[Any]:
        config = self.module.config.get_text_config()
        ids_BT = inputs[TOKENS]
        if ids_BT.min() < 0 or ids_BT.max() >= config.vocab_size:
            raise JobError(
                f"{TOKENS} has a token that the model does not know. Use tokens from 0 to "
                f"{config.vocab_size - 1}."
            )
        if 0 < (limit := max_positions(config)) < ids_BT.shape[1]:
            raise JobError(
                f"{TOKENS} has {ids_BT.shape[1]} tokens in a row, but the model reads at most "
                f"{limit}. Shorten it."
            )
        if inputs.get(MASK, ids_BT).shape != ids_BT.shape:
            raise JobError(f"{MASK} and {TOKENS} differ in shape. Send a value for each token.")
        tensors = {name: as_tensor(v).to(device_of(self.module)) for name, v in inputs.items()}
        # One row at a time, because rows may be different clients'.
        with torch.inference_mode(), selecting(self.adapter):
            rows = ({n: v[row : row + 1] for n, v in tensors.items()} for row in range(len(ids_BT)))
            return np.concatenate([as_array(self.module(**row).logits) for row in rows])
