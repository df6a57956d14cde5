"""Continues a text, fills a gap in it, or scores its tokens, in the form of Completions."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from coterie.llm.generation.request import Request, Sampled
from coterie.llm.responses.events import Event
from coterie.serving.http.generation.choices import text_choices
from coterie.serving.http.generation.writer import Identity
from coterie.serving.http.openai_api.completion import CompletionWriter
from coterie.serving.http.openai_api.parameters import CompletionParameters
from coterie.serving.http.parameters import Json, invalid
from coterie.serving.inputs.prompt_size import check_size

if TYPE_CHECKING:
    from coterie.serving.models.language_model import LanguageModel

DEFAULT_MAX_TOKENS = 16  # as in OpenAI's API
# No file of a model describes its format for filling a gap. These tokens precede the prefix, the
# suffix and the generated middle.
GAP_MARKERS = (
    ("<|fim_prefix|>", "<|fim_suffix|>", "<|fim_middle|>"),
    ("<fim_prefix>", "<fim_suffix>", "<fim_middle>"),
    ("<\uff5cfim▁begin\uff5c>", "<\uff5cfim▁hole\uff5c>", "<\uff5cfim▁end\uff5c>"),
)
GAP_ENDINGS = ("<|endoftext|>", "<|fim_pad|>", "<|file_sep|>", "<|file_separator|>", "<file_sep>")


class TextCompletionWriter(CompletionWriter):
    """The response to a request for a text completion."""

    id_prefix = "cmpl"
    whole_object = "text_completion"
    chunk_object = "text_completion"

    def __init__(
        self, parameters: CompletionParameters, model: LanguageModel, identity: Identity
    ) -> None:
        parameters.check()
        # The engine always generates a token, which is dropped if the request only scores.
        self._only_scores = parameters.max_tokens == 0
        self._echoes = parameters.echo
        max_tokens = parameters.max_tokens or model.max_tokens or DEFAULT_MAX_TOKENS
        decoding = parameters.decoding(1 if self._only_scores else max_tokens, parameters.logprobs)
        prompts = parameters.prompts()
        requests = [_request(prompt, parameters, model) for prompt in prompts]
        choices = [
            c for each in requests for c in text_choices(each, decoding, model, identity.seed)
        ]
        super().__init__(parameters, model, identity, choices)
        self._prompts = [prompt for prompt in prompts for _ in range(parameters.n)]
        self._texts: list[list[str]] = [[] for _ in choices]
        self._offsets = [0] * len(choices)  # of the next token, in characters

    def opening(self) -> Iterator[Json]:
        for index in range(len(self.choices)):
            yield self.chunk(index, text="")

    def changes(self, index: int, events: Sequence[Event]) -> Iterator[Json]:
        choice = self.choices[index]
        if self._echoes and len(choice.outputs) == 1:
            yield from self._add(index, *self._echo(index))
        if not self._only_scores:
            # Harnesses cut off the last token of an echo, even if it ends the text.
            entries = self.newest_logprobs(choice, includes_end=self._echoes)
            for entry in entries:
                entry["text_offset"] = self._offsets[index]
                self._offsets[index] += _num_characters(bytes(entry["bytes"]))
            yield from self._add(index, choice.outputs[-1].text, entries)
        if choice.finish_reason:
            yield self.chunk(index, text="", finish_reason=self._finish_reason(index))

    def whole_choice(self, index: int) -> Json:
        return {
            "text": "".join(self._texts[index]),
            "logprobs": self._write_logprobs(index, self.logprobs[index]),
            "finish_reason": self._finish_reason(index),
        }

    def num_generated_tokens(self) -> int:
        return 0 if self._only_scores else super().num_generated_tokens()

    def _add(self, index: int, text: str, entries: list[Json]) -> Iterator[Json]:
        self._texts[index].append(text)
        if not self.is_streamed:
            self.logprobs[index] += entries
        if text or entries:
            yield self.chunk(index, text=text, logprobs=self._write_logprobs(index, entries))

    def _echo(self, index: int) -> tuple[str, list[Json]]:
        """Return the text of a prompt and the entries of its tokens."""
        choice = self.choices[index]
        text = self._prompts[index]
        if not isinstance(text, str):
            text = str(self.model.tokenizer.decode(text, clean_up_tokenization_spaces=False))
        if choice.request.logprobs is None:
            return text, []
        first = self.describe(Sampled(choice.request.prompt[0])) | {"logprob": None}
        entries = [first, *map(self.describe, choice.outputs[0].prompt_logprobs)]
        assert len(entries) == len(choice.request.prompt), "the engine scores every later token"
        data = text.encode()
        position_bytes = 0
        offset = 0
        for entry in entries:
            entry["text_offset"], token = offset, bytes(entry["bytes"])
            # A tokenizer may add a token or a space that the text does not have.
            forms = (token, token.removeprefix(b" "), b"")
            found = next(form for form in forms if data.startswith(form, position_bytes))
            position_bytes, offset = position_bytes + len(found), offset + _num_characters(found)
        self._offsets[index] = len(text)
        return text, entries

    def _finish_reason(self, index: int) -> str | None:
        return "length" if self._only_scores else self.choices[index].finish_reason

    def _write_logprobs(self, index: int, entries: Sequence[Json]) -> Json | None:
        if self.choices[index].request.logprobs is None:
            return None
        return {
            "tokens": [entry["token"] for entry in entries],
            "token_logprobs": [entry["logprob"] for entry in entries],
            "top_logprobs": [*map(_alternatives, entries)],
            "text_offset": [entry["text_offset"] for entry in entries],
        }


def _request(
    prompt: str | list[int], parameters: CompletionParameters, model: LanguageModel
) -> Request:
    check_size([prompt, parameters.suffix], model.engine.limits.context_tokens)
    if parameters.suffix:
        return _gap_request(prompt, parameters.suffix, model)
    tokens = model.tokenize(prompt) if isinstance(prompt, str) else tuple(prompt)
    return Request(tokens, prompt_logprobs=parameters.logprobs if parameters.echo else None)


def _gap_request(prefix: str | list[int], suffix: str, model: LanguageModel) -> Request:
    if not isinstance(prefix, str):
        raise invalid("`suffix` needs a text as `prompt`, not token ids. Send a text.", "suffix")
    known = model.tokenizer.get_added_vocab()
    markers = next((each for each in GAP_MARKERS if all(token in known for token in each)), None)
    if markers is None:
        raise invalid(
            f"{model.name} has no known tokens for filling a gap. Remove `suffix`, and write the "
            "model's own format into `prompt` if it has one.",
            "suffix",
        )
    tokens = model.tokenize(f"{markers[0]}{prefix}{markers[1]}{suffix}{markers[2]}")
    return Request(tokens, stop=tuple(each for each in (*markers, *GAP_ENDINGS) if each in known))


def _alternatives(entry: Json) -> dict[str, float] | None:
    """Return the log-probabilities by text. Of two tokens with one text, the likelier counts."""
    if entry["logprob"] is None:
        return None
    found: dict[str, float] = {}
    for each in (*entry["top_logprobs"], entry):
        found.setdefault(each["token"], each["logprob"])
    return found


def _num_characters(data: bytes) -> int:
    """UTF-8 has one byte for each character that is not a continuation byte."""
    return sum(byte & 0xC0 != 0x80 for byte in data)
