"""Converts the texts of a table to IDs, by hashing words or with a pretrained tokenizer.

Stored weights depend on how words are split and hashed, so neither may change.
"""

from __future__ import annotations

import hashlib
import heapq
import math
import re
import unicodedata
import zlib
from collections.abc import Callable, Sequence
from functools import lru_cache
from itertools import islice
from pathlib import Path

import numpy as np

from coterie.data.features.text_tokenizer import TextTokenizer
from coterie.data.pretrained.loading import load_tokenizer
from coterie.data.pretrained.task_model import locate_version
from coterie.data.tables.column import Column
from coterie.machine.limits.resources import memory_limit_bytes

Tokenize = Callable[[Sequence[str], int], list[list[int]]]  # of texts and a limit on their length
HASHES_PER_CATEGORY = 4  # Two categories almost never collide in all of them.
SUBWORD_SIZES = 3, 4
FOREIGN_SHARE = 0.2
START_CHARS = 50_000
MAX_TOKENS = 8192  # of a text
MEMORY_FRACTION = 1 / 8  # for the stored tokens, of which encoding and splitting make copies
TOKEN_BYTES = 4
NUM_LONGEST = 32
MEMORY_NOTE = "This machine's memory limits the texts"
WIDTH_STEP = 32
# Thai, Lao, Burmese, Khmer, Japanese and Chinese have no spaces between words.
UNSPACED = "\u0e00-\u0eff\u1000-\u109f\u1780-\u17ff\u3040-\u30ff\u3400-\u9fff"
_MARKS = "\u0300-\u036f\u0591-\u05c7\u064b-\u065f\u0900-\u0963\u0981-\u0dff"  # `\w` omits these.
_WORD = re.compile(rf"(?:[^\W{UNSPACED}]|[{_MARKS}])+|\S")
_SPACE = re.compile(r"\s")
_PAIR = re.compile(rf"(?=([{UNSPACED}]{{2}}))")


def split_words(text: str, subwords: bool = False) -> list[str]:
    """Return the distinct words and signs. Without spaces, characters and their pairs are words.

    With `subwords`, the parts of words follow, which are marked so that they differ from words.

    >>> split_words("Late, late! 很好"), split_words("дом", subwords=True)
    (['late', ',', '!', '很', '好', '很好'], ['дом', '#<до', '#дом', '#ом>', '#<дом', '#дом>'])
    """
    text = _normalized(text)
    words = [*dict.fromkeys(_WORD.findall(text) + _PAIR.findall(text))]
    if not subwords:
        return words
    return [*dict.fromkeys([*words, *(part for word in words for part in _parts(word))])]


def _normalized(text: str) -> str:
    return unicodedata.normalize("NFKC", text).casefold()


@lru_cache(maxsize=1 << 16)
def _parts(word: str) -> list[str]:
    """Return a word's character n-grams, as fastText does (Bojanowski et al. 2017)."""
    if len(word) < 3:
        return []
    marked = f"<{word}>"
    return [
        f"#{marked[n : n + size]}" for size in SUBWORD_SIZES for n in range(len(marked) - size + 1)
    ]


def needs_subwords(texts: Sequence[str]) -> bool:
    """Check whether many words have letters beyond ASCII, as in most highly inflected languages.

    >>> needs_subwords(["новые дома"]), needs_subwords(["new houses"]), needs_subwords(["新房子"])
    (True, False, False)
    """
    words = [word for text in texts for word in split_words(text) if word[0].isalpha()]
    return sum(len(word) > 2 and not word.isascii() for word in words) > FOREIGN_SHARE * len(words)


def count_words(text: str) -> float:
    """Estimate the number of words. A code such as A-17/B is a single word."""
    return len(text.split()) + len(_PAIR.findall(text)) / 2


def longest_texts(cells: Column) -> list[str]:
    """Return a column's longest texts, which a random sample would miss."""
    return heapq.nlargest(NUM_LONGEST, cells.distinct[0], key=len)


def text_width(lengths: Sequence[int], num_texts: int, limit: int) -> int:
    """Return how many tokens of a text are read: up to the model's limit, if the memory allows.

    All `num_texts` of a table are stored with padding. They are never narrower than 99% of the
    sampled `lengths` need.

    >>> text_width([20, 40], 1_000, limit=512), text_width([20, 40], 10**12, limit=512)
    (512, 64)
    """
    # The free memory would give a repeated command another job.
    num_fitting = int(MEMORY_FRACTION * memory_limit_bytes()) // TOKEN_BYTES // num_texts
    needed = max(float(np.quantile(lengths, 0.99)), 1.0)
    width = max(math.ceil(needed / WIDTH_STEP), num_fitting // WIDTH_STEP)
    return min(WIDTH_STEP * width, limit, MAX_TOKENS)


def note_width(name: str, width: int, limit: int) -> list[str]:
    """Return a line if the memory, and not the model, decides where texts are truncated."""
    if width >= min(limit, MAX_TOKENS):
        return []
    return [
        f"{MEMORY_NOTE} of {name} to {width} words or tokens, also in "
        "predictions. To read more, raise the column's `max_tokens` in the job."
    ]


def hash_words(text: str, num_buckets: int, max_tokens: int, subwords: bool = False) -> list[int]:
    """Return the buckets of a text's first distinct words."""
    if len(text) > START_CHARS:
        text = _shortened(text, max_tokens)
    words = islice(split_words(text, subwords), max_tokens)
    return [zlib.crc32(word.encode(errors="replace")) % num_buckets for word in words]


def _shortened(text: str, num_words: int) -> str:
    """Return a text with the same first distinct words, without repeats and without the rest."""
    kept: dict[str, None] = {}
    words: set[str] = set()
    start = 0
    # Pairs and parts of words come last, so enough words at the start decide the result.
    while start < len(text) and len(words) < num_words:
        space = _SPACE.search(text, start + START_CHARS)
        end = space.end() if space else len(text)
        new = [each for each in dict.fromkeys(text[start:end].split()) if each not in kept]
        kept |= dict.fromkeys(new)
        words.update(_WORD.findall(_normalized(" ".join(new))))
        start = end
    return " ".join(kept)


def hash_category(name: str, num_buckets: int) -> list[int]:
    """Return the buckets of a category."""
    digest = hashlib.blake2s(name.encode(errors="replace")).digest()
    return [int.from_bytes(digest[4 * n :][:4]) % num_buckets for n in range(HASHES_PER_CATEGORY)]


def pretrained_tokenizer(
    name: str | None, root: str | Path, revision: str | None = None
) -> Tokenize | None:
    """Load the tokenizer of a table's pretrained model, if it has one."""
    if name is None:
        return None
    tokenizer = load_tokenizer(locate_version(name, root, revision))
    bounded = TextTokenizer(tokenizer)

    def tokenize(texts: Sequence[str], max_tokens: int) -> list[list[int]]:
        return [*bounded.encode([texts], max_tokens)["input_ids"]]

    return tokenize
