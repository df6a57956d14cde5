"""A long text gets the tokens that its library gives, although only a part of it is tokenized."""

import functools
import random
from copy import deepcopy

import pytest

from coterie.data.features import text_tokenizer
from coterie.data.features.text_tokenizer import TextTokenizer
from coterie.errors import JobError
from tests.libraries.tiny_models import transformers

tokenizers = pytest.importorskip("tokenizers")
LIMIT = 16
RANDOM = random.Random(0)
WORDS = ["".join(RANDOM.choices("abcdefgh", k=RANDOM.randint(1, 7))) for _ in range(200)]
PROSE = " ".join(RANDOM.choices(WORDS, k=4000))
CHINESE = "".join(RANDOM.choices(["河流", "经过", "老", "磨坊", "进入", "城镇"], k=6000))
TEXTS = {
    "prose": PROSE,
    "chinese": CHINESE,
    "spaces around": " " * 9001 + PROSE + " " * 9002,
    "spaces within": f"ab{' ' * 9001}<mask> cd{' ' * 9002}ef",
    "long words": f"{'ab' * 4500}a {PROSE[:30]} {'a' * 9001}",
    "removed characters": f"ab{chr(1) * 9000} {chr(1) * 9000}cd",
    "digits": "1234567" * 1300,
    "one word": PROSE.replace(" ", ""),
}
KINDS = ("wordpiece", "bpe", "unigram", "python")


@functools.cache
def trained(kind):
    if kind == "python":
        return transformers.ByT5Tokenizer()
    models, splitters, trainers = tokenizers.models, tokenizers.pre_tokenizers, tokenizers.trainers
    options = {"vocab_size": 150, "special_tokens": ["<unk>", "<s>"], "show_progress": False}
    if kind == "wordpiece":
        inner = tokenizers.Tokenizer(models.WordPiece(unk_token="<unk>"))
        inner.normalizer = tokenizers.normalizers.BertNormalizer()
        inner.pre_tokenizer = splitters.BertPreTokenizer()
        trainer = trainers.WordPieceTrainer(**options)
    elif kind == "bpe":
        inner = tokenizers.Tokenizer(models.BPE())
        digits = splitters.Split(tokenizers.Regex(r"\d{1,3}"), "isolated")
        inner.pre_tokenizer = splitters.Sequence([digits, splitters.ByteLevel(False)])
        trainer = trainers.BpeTrainer(**options)
    else:
        inner = tokenizers.Tokenizer(models.Unigram())
        inner.pre_tokenizer = splitters.Metaspace()
        trainer = trainers.UnigramTrainer(unk_token="<unk>", **options)
    inner.train_from_iterator([PROSE[:900], CHINESE[:90], "a" * 40, "1234567" * 30], trainer)
    inner.add_special_tokens([tokenizers.AddedToken("<mask>", lstrip=True)])
    inner.post_processor = tokenizers.processors.TemplateProcessing(
        "<s> $A", "<s> $A <s> $B:1 <s>", [("<s>", 1)]
    )
    return transformers.PreTrainedTokenizerFast(tokenizer_object=inner, pad_token="<unk>")


def library(kind, side="right"):
    tokenizer = deepcopy(trained(kind))
    tokenizer.truncation_side = side
    return tokenizer


@pytest.mark.slow
@pytest.mark.parametrize("side", ["right", "left"])
@pytest.mark.parametrize("kind", KINDS)
def test_a_text_gets_the_tokens_of_its_library(kind, side):
    tokenizer = library(kind, side)
    bounded = TextTokenizer(tokenizer)
    for name, text in TEXTS.items():
        wanted = tokenizer([text], truncation=True, max_length=LIMIT)
        assert bounded.encode([[text]], LIMIT) == wanted, name
        (length,) = bounded.lengths([[text]], LIMIT)
        assert min(length, LIMIT + 1) == min(len(tokenizer(text).input_ids), LIMIT + 1), name
    for name in ("prose", "chinese"):
        assert len(bounded.bounded(TEXTS[name] * 100, LIMIT)) < 2000


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_the_longer_text_of_a_pair_keeps_the_odd_token(kind, monkeypatch):
    for name in ("MARGIN_CHARS", "RUN_CHARS"):  # The library needs quadratic memory for long pairs.
        monkeypatch.setattr(text_tokenizer, name, 8)
    tokenizer = library(kind)
    texts = ["ab", PROSE[:500], CHINESE[:620], PROSE[:700]]
    columns = [a for a in texts for _ in texts], texts * len(texts)
    for limit in (LIMIT, LIMIT + 1):
        wanted = tokenizer(*columns, truncation=True, max_length=limit)
        assert TextTokenizer(tokenizer).encode(columns, limit) == wanted


@pytest.mark.parametrize("side", ["right", "left"])
@pytest.mark.parametrize("run", [" \n", "ab"])
def test_a_huge_run_without_tokens_is_skipped(run, side):
    tokenizer = library("wordpiece", side)
    short, huge = (f"ab {run * n} cd {run * n} ef" for n in (200, 1_000_000))
    bounded = TextTokenizer(tokenizer)
    assert len(bounded.bounded(huge, LIMIT)) < 100_000
    assert bounded.encode([[huge]], LIMIT) == tokenizer([short])


def test_a_huge_text_without_a_break_is_refused(monkeypatch):
    monkeypatch.setattr(text_tokenizer, "MAX_WINDOW_CHARS", 1000)
    with pytest.raises(JobError, match="finds no break"):
        TextTokenizer(library("unigram")).bounded("a" * 100_000, LIMIT)


@pytest.mark.parametrize(("side", "kept"), [("right", "河流经"), ("left", "过磨坊")])
def test_a_text_is_truncated_to_a_number_of_tokens(side, kept):
    assert TextTokenizer(library("wordpiece", side)).truncate("河流经过磨坊", 3) == kept


def test_half_an_emoji_is_named():
    with pytest.raises(JobError, match=r"broken character '\\ud83d'"):
        TextTokenizer(trained("wordpiece")).encode([["ab", "ab \ud83d"]], LIMIT)
