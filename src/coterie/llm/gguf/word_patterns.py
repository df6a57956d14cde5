"""The patterns that cut a text into words before BPE. A file holds only the name of its own."""

from __future__ import annotations

_CONTRACTION = "'s|'t|'re|'ve|'m|'ll|'d"
_LEADING = r"[^\r\n\p{L}\p{N}]?"
_SPACES = r"\s*[\r\n]+|\s+(?!\S)|\s+"
_UPPER, _LOWER = r"[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]", r"[\p{Ll}\p{Lm}\p{Lo}\p{M}]"
_DIGIT = r"\p{N}"
_THREE_DIGITS = r"\p{N}{1,3}"
_GPT2 = _CONTRACTION + r"| ?\p{L}+| ?\p{N}+| ?[^\s\p{L}\p{N}]+|\s+(?!\S)|\s+"


def _whole_words(number: str, letter: str = r"\p{L}") -> str:
    symbols = rf" ?[^\s{letter}{_DIGIT}]+[\r\n]*"
    return f"(?i:{_CONTRACTION})|{_LEADING}[{letter}]+|{number}|{symbols}|{_SPACES}"


def _cased_words(number: str, ending: str = "") -> str:
    words = [f"{_LEADING}{_UPPER}{a}{_LOWER}{b}{ending}" for a, b in (("*", "+"), ("+", "*"))]
    return "|".join([*words, number, r" ?[^\s\p{L}\p{N}]+[\r\n/]*", _SPACES])


_LLAMA3 = ("llama3", "llama-v3", "llama-bpe", "falcon3", "midm-2.0", "lfm2")
_TEKKEN = ("tekken", "pixtral")
_FAMILIES = {
    ("gpt-2", "phi-2", "mpt", "olmo", "mellum", "a.x-4.0", "trillion"): [_GPT2],
    ("smollm", "starcoder", "refact", "command-r", "exaone", "minerva-7b"): [_DIGIT, _GPT2],
    (*_LLAMA3, "dbrx", "smaug-bpe"): [_whole_words(_THREE_DIGITS)],
    ("qwen2", "deepseek-r1-qwen", "stablelm2", "megrez", "kormo"): [_whole_words(_DIGIT)],
    ("qwen35",): [_whole_words(_DIGIT, r"\p{L}\p{M}")],
    _TEKKEN: [_cased_words(_DIGIT)],
    ("gpt-4o", "llama4", "minimax-m2"): [_cased_words(_THREE_DIGITS, f"(?i:{_CONTRACTION})?")],
    ("falcon",): [r"[\p{P}$+<=>^~|`]+", _GPT2, "[0-9]{3}"],
    ("bloom", "poro-chat", "gpt3-finnish"): [
        " ?[^\\s()|.,!?\u2026\u3002\uff0c\u3001\u0964\u06d4\u060c]+"
    ],
    ("deepseek-coder",): [
        *(r"[\r\n]", r"\s?\p{L}+", r"\s?\p{P}+"),
        *("[\u0800-\u9fa5\uac00-\ud7ff]+", _DIGIT),
    ],
}
WORD_PATTERNS = {name: patterns for names, patterns in _FAMILIES.items() for name in names}
# These look a word up before they merge its bytes, and add a BOS token by default.
LIKE_LLAMA3 = (*_LLAMA3, *_TEKKEN)
