"""Generates random responses under a constraint, without a model, and reads them back."""

import datetime
import decimal
import enum
import json
import uuid
from dataclasses import replace
from typing import Annotated, Any, Literal

import jsonschema
import numpy as np
import transformers
from pydantic import BaseModel, ConfigDict, Field
from tokenizers import AddedToken, Tokenizer, decoders, models, normalizers, pre_tokenizers

from coterie.llm.constraints.constrain import constrained
from coterie.llm.constraints.matcher import vocabulary_of
from coterie.llm.generation.request import GenerationError, Output, Request, Sampling
from coterie.llm.generation.sampling import sample_output
from coterie.llm.generation.text import TextStream
from coterie.llm.responses.parser import ResponseParser
from coterie.llm.responses.reader import ResponseReader

END = "<|stop|>"
# A random response often has these, which a reader could take for something else.
WORDS = ['"}', "null", "None", "true", "12", '["', " {", "\n\n", '{"name": "', "é", "  "]


def byte_level_tokenizer(special=(), added=(), words=()):
    level = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    pieces = [*sorted(level.alphabet())]
    pieces += [level.pre_tokenize_str(word)[0][0] for word in (*WORDS, *words)]
    core = Tokenizer(models.BPE({piece: n for n, piece in enumerate(dict.fromkeys(pieces))}, []))
    core.pre_tokenizer, core.decoder = level, decoders.ByteLevel()
    return _wrapped(core, special, added)


def sentencepiece_tokenizer(special=(), added=(), words=()):
    pieces = ["<unk>", *(f"<0x{byte:02X}>" for byte in range(256)), "▁"]
    pieces += [word.replace(" ", "▁") for word in (*map(chr, range(33, 127)), *WORDS, *words)]
    vocabulary = {piece: n for n, piece in enumerate(dict.fromkeys(pieces))}
    core = Tokenizer(models.BPE(vocabulary, [], unk_token="<unk>", byte_fallback=True))
    core.normalizer = normalizers.Sequence(
        [normalizers.Prepend("▁"), normalizers.Replace(" ", "▁")]
    )
    core.decoder = decoders.Sequence(
        [
            decoders.Replace("▁", " "),
            decoders.ByteFallback(),
            decoders.Fuse(),
            decoders.Strip(" ", 1),
        ]
    )
    return _wrapped(core, ["<unk>", *special], added)


def _wrapped(core, special, added):
    core.add_special_tokens([END, "<|pad|>", *special])
    core.add_tokens([AddedToken(text, normalized=False) for text in added])
    return transformers.PreTrainedTokenizerFast(tokenizer_object=core, eos_token=END)


class Color(enum.Enum):
    RED = "red"
    FIVE = "5"


class Leaf(BaseModel):
    kind: Literal["leaf"] = "leaf"
    value: Annotated[float, Field(ge=0, le=1)]


class Branch(BaseModel):
    kind: Literal["branch"] = "branch"
    children: list[Annotated[Leaf | Branch, Field(discriminator="kind")]] = Field(max_length=1)


class Everything(BaseModel):
    model_config = ConfigDict(extra="forbid")
    text: str
    short: Annotated[str, Field(min_length=2, max_length=3)]
    code: Annotated[str, Field(pattern=r"^[A-Z]{2}/\d+$")]
    color: Color
    maybe: str | None
    mixed: str | Annotated[int, Field(ge=100)] | list[bool]
    words: Annotated[list[str], Field(min_length=1, max_length=2)]
    pair: tuple[int, str]
    day: datetime.date
    flag: bool = False
    anything: Any = None
    counts: dict[str, int] = {}
    tree: Annotated[Leaf | Branch, Field(discriminator="kind")] | None = None


class Formats(BaseModel):
    model_config = ConfigDict(extra="forbid")
    moment: datetime.datetime
    time: datetime.time
    key: uuid.UUID
    price: decimal.Decimal
    by_color: dict[Color, bool]


def tool(name, parameters=None, strict=True):
    function = {"name": name, "description": "Does it.", "parameters": parameters, "strict": strict}
    return {"type": "function", "function": function}


class Generator:
    """Prefers markers and closing signs, so that responses are short and use all of the markup."""

    def __init__(self, tokenizer, markup, rules, end_tokens=None):
        self.tokenizer, self.markup, self.rules = tokenizer, markup, rules
        self.end_tokens = end_tokens or {tokenizer.eos_token_id}
        start = Request((tokenizer.eos_token_id,))
        self.request = constrained(start, rules, markup, tokenizer, self.end_tokens)
        self.vocabulary = vocabulary_of(tokenizer, self.end_tokens)
        added = tokenizer.added_tokens_decoder
        self.special = {n: token.content for n, token in added.items() if token.special}
        texts = [tokenizer.decode([n]) for n in range(len(tokenizer))]
        logits = [3.5 if len(t) > 1 or t in '"}])\n,' else 0 for t in texts]
        self.logits_V = np.array([*logits, *[9] * 40], np.float32)  # The last tokens are padding.

    def accepts(self, text):
        """Return whether the grammar allows this as a whole response."""
        tokens = self.tokenizer.encode(text + END, add_special_tokens=False)
        try:
            self.vocabulary.matcher(self.request.constraint, tokens)
        except GenerationError:
            return False
        return True

    def generate(self, seed, max_tokens=1500):
        """Return the parsed response and its raw text, or None if it does not end."""
        matcher = self.vocabulary.matcher(self.request.constraint)
        request = replace(self.request, sampling=Sampling(seed=seed))
        stream, tokens, outputs = TextStream(self.tokenizer, request), [], []
        while len(tokens) < max_tokens:
            token = sample_output(self.logits_V, request.sampling, tokens, 0, None, matcher.mask)[0]
            assert token < len(self.tokenizer)
            if token in self.end_tokens:
                outputs.append(Output(token, stream.finish(), "stop"))
                return self.read(outputs), self.tokenizer.decode(tokens)
            tokens.append(token)
            outputs.append(Output(token, stream.add(token)))
            matcher.advance(token)
        return None

    def read(self, outputs):
        parser = ResponseParser(self.markup, self.rules.tools, None, self.rules.schema is not None)
        return ResponseReader(parser, self.special, self.end_tokens).read(outputs)

    def check(self, seeds):
        """Assert that each response follows the rules, and return the responses that ended."""
        rules, responses = self.rules, [*filter(None, map(self.generate, seeds))]
        schemas = {each["name"]: each["parameters"] or {} for each in rules.functions}
        for parsed, raw in responses:
            for name, arguments in parsed.calls:
                assert is_valid(arguments, schemas[name]), (raw, parsed)
            assert len(parsed.calls) >= rules.must_call, (raw, parsed)
            assert len(parsed.calls) <= 1 or rules.allows_several_calls, (raw, parsed)
            if rules.must_call or (rules.schema and parsed.calls):
                assert not parsed.text.strip(), (raw, parsed)
            elif rules.schema:
                assert is_valid(parsed.text, rules.schema), (raw, parsed)
        return [parsed for parsed, _ in responses]


def is_valid(text, schema):
    validator = jsonschema.Draft202012Validator
    try:
        return validator(schema, format_checker=validator.FORMAT_CHECKER).is_valid(json.loads(text))
    except ValueError:
        return False
