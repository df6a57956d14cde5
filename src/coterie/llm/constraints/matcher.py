"""Follows a response through its grammar, and tells which tokens may come next."""

from __future__ import annotations

import copy
import functools
import re
import threading
import weakref
from collections.abc import Collection, Iterable
from contextlib import suppress
from typing import Any

from coterie.config.installed import require_package
from coterie.errors import quoted
from coterie.llm.constraints.rules import Unenforceable
from coterie.llm.constraints.trial import compile_error
from coterie.llm.generation.request import Constraint, GenerationError, Mask

MAX_GRAMMARS = 128  # more than the requests that an engine queues, so that it compiles none

_LOCK = threading.Lock()
_VOCABULARIES: weakref.WeakKeyDictionary[Any, dict[frozenset[int], Vocabulary]]
_VOCABULARIES = weakref.WeakKeyDictionary()


class Vocabulary:
    """A tokenizer as llguidance sees it, and the grammars that have been compiled for it."""

    def __init__(self, tokenizer: Any, end_tokens: Collection[int]) -> None:
        require_package("llguidance", "structured output")
        from llguidance.hf import from_tokenizer

        self.end_tokens = sorted(token for token in end_tokens if 0 <= token < len(tokenizer))
        if not self.end_tokens:
            raise Unenforceable(
                "The model has no token that ends a response. Set `eos_token_id` in its "
                "generation_config.json."
            )
        try:
            self._tokenizer = from_tokenizer(tokenizer, eos_token=self.end_tokens)
        except ValueError as error:
            raise Unenforceable(
                f"The model's tokenizer does not work on bytes ({quoted(error):.100}). Use a model "
                "with a byte-level or SentencePiece tokenizer."
            ) from error
        # A grammar matches these tokens by their ids, and never by their text.
        self.special: dict[str, int] = {
            text: token
            for text, token in tokenizer.get_added_vocab().items()
            if self._tokenizer.is_special_token(token)
        }
        added = tokenizer.added_tokens_decoder
        self.visible = [token for token in self.special.values() if not added[token].special]
        # A normalizer can add a space to a token, which would become a part of a raw string.
        self.altered = {
            n for text, n in self.special.items() if tokenizer.convert_ids_to_tokens(n) != text
        }
        texts = map(re.escape, sorted(self.special, key=len, reverse=True))
        self._special_pattern = re.compile(f"({'|'.join(texts) or '(?!)'})")
        self._compiled = functools.lru_cache(MAX_GRAMMARS)(
            functools.partial(_compile, self._tokenizer)
        )

    def split(self, text: str) -> list[str | int]:
        """Divide a text into special tokens and the pieces between them."""
        return [self.special.get(part, part) for part in self._special_pattern.split(text) if part]

    def spells(self, text: str) -> bool:
        """Return whether a text becomes ordinary tokens that have exactly its bytes."""
        tokens = self._tokenizer.tokenize_str(text)
        is_ordinary = not any(map(self._tokenizer.is_special_token, tokens))
        return is_ordinary and self._tokenizer.decode_bytes(tokens) == text.encode()

    def check(self, grammar: str) -> None:
        """Compile a grammar for later use, or raise `Unenforceable`."""
        if isinstance(compiled := self._compiled(grammar), str):
            raise Unenforceable(f"llguidance cannot compile it ({compiled}). Simplify it.")

    def matcher(self, constraint: Constraint, generated: Iterable[int] = ()) -> Matcher:
        """Return the state of a response that has these tokens so far."""
        self.check(constraint.grammar)
        start = self._compiled(constraint.grammar).deep_copy()
        return Matcher(start, self.end_tokens, constraint.thought_token, generated)


def vocabulary_of(tokenizer: Any, end_tokens: Collection[int]) -> Vocabulary:
    """Return the vocabulary of a tokenizer. The first call takes about a second."""
    key = frozenset(end_tokens)
    if (found := _VOCABULARIES.get(tokenizer, {}).get(key)) is not None:
        return found
    with _LOCK:
        known = _VOCABULARIES.setdefault(tokenizer, {})
        if key not in known:
            known[key] = Vocabulary(tokenizer, key)
        return known[key]


def _compile(tokenizer: Any, grammar: str) -> Any:
    """Return llguidance's matcher at the start of a response, or the reason why there is none."""
    from llguidance import LLMatcher, LLParserLimits

    if error := compile_error(grammar):
        return _reason(error)
    limits = LLParserLimits(verbose_errors=False)
    matcher = LLMatcher(tokenizer, grammar, log_level=0, limits=limits)
    trial = matcher.deep_copy()
    trial.compute_bitmask()
    return _reason(trial.get_error()) if trial.is_error() else matcher


def _reason(error: str) -> str:
    """Return an error of llguidance without its excerpt of the grammar.

    >>> _reason("at 1(8): failed to compile JSON schema: schema too large\\n   1 | start: ...")
    'schema too large'
    """
    message = re.split(r"\n +\d+ \| ", error)[0].replace("<non-verbose/>", "")
    message = re.sub(r"^at \d+\(\d+\): (failed to compile JSON schema: )?", "", message)
    return " ".join(message.split())[:300].rstrip(".")


class Matcher:
    """The state of one response. `mask` has the tokens that may come next."""

    def __init__(
        self,
        matcher: Any,
        end_tokens: Collection[int],
        thought_token: int | None,
        generated: Iterable[int],
    ) -> None:
        self._matcher = matcher
        self._end_tokens = end_tokens
        self._thought_token = thought_token
        self.advance(*generated)

    def advance(self, *tokens: int) -> None:
        """Add tokens, or raise `GenerationError` if the response cannot continue after them."""
        self._matcher.consume_tokens([*tokens])
        allowed = bytearray(self._matcher.compute_bitmask())
        if self._matcher.is_error():
            raise GenerationError(
                "The response cannot continue under its schema "
                f"({_reason(self._matcher.get_error())}). Simplify the schema."
            )
        if not self._matcher.is_accepting():  # An end token may also be ordinary text.
            for token in self._end_tokens:
                allowed[token // 8] &= ~(1 << token % 8)
        self.mask = Mask(bytes(allowed), self._thought_token)

    def masks_after(self, tokens: Iterable[int]) -> tuple[Mask, ...]:
        """Return the mask after each token, as far as the response could continue with them."""
        trial = copy.copy(self)
        masks = []
        trial._matcher = self._matcher.deep_copy()
        with suppress(GenerationError):
            for token in tokens:
                if token in self._end_tokens or not trial.mask.allows(token):
                    break
                trial.advance(token)
                masks.append(trial.mask)
        return tuple(masks)
