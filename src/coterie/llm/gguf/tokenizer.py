"""Builds the tokenizer and the generation settings of a file."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from coterie.data.pretrained.loading import VERBATIM_KEY
from coterie.llm.chat.chat_template import QUESTION, ChatTemplate, Tools
from coterie.llm.chat.template_options import with_other_template
from coterie.llm.chat.tool_calls import PROBE_TOOL
from coterie.llm.gguf.file import UnsupportedError
from coterie.llm.gguf.settings import Settings
from coterie.llm.gguf.word_patterns import LIKE_LLAMA3, WORD_PATTERNS

KEY = "tokenizer.ggml."
TEMPLATE = "tokenizer.chat_template"
SPACE = "▁"
ROLES = {"unk": "unknown", "bos": "bos", "eos": "eos", "pad": "padding"}
SENTENCEPIECE_IDS = {"unk": 0, "bos": 1, "eos": 2}
# A file lists only some of a model's stop tokens, because llama.cpp always stops at these.
STOP_TOKENS = (
    *("<|endoftext|>", "<|end_of_text|>", "<|eot_id|>", "<|eom_id|>", "<|im_end|>", "<eos>"),
    *("<end_of_turn>", "<turn|>", "<|tool_response>", "<|return|>", "<|call|>", "<EOT>"),
)
SWITCHED_OFF = (
    *("remove_extra_whitespaces", "normalizer.lowercase", "normalizer.strip_accents"),
    *("add_padding_token", "add_unknown_token", "add_mask_token"),
)
SAMPLING = {"temp": "temperature", "top_k": "top_k", "top_p": "top_p", "min_p": "min_p"}
# Jinja drops the line break after a comment, so the template still begins on a line of its own.
BOS_LINE = "{{ bos_token }}{# The GGUF file asks for this token. #}\n"


def build_tokenizer(file: Settings) -> Any:
    """Return a tokenizer of transformers that gives the same tokens as llama.cpp."""
    from transformers import PreTrainedTokenizerFast

    file.expect(KEY + "model", "gpt2", "llama", "gemma4")
    for key in SWITCHED_OFF:
        file.expect(KEY + key, False)
    file.skip(*(KEY + key for key in ("pre", "scores", "merges", "add_sep_token", "clean_spaces")))
    file.skip(*(key for key in file.values if key.startswith(KEY) and key.endswith("_token_id")))
    tokens = [each or f"[EMPTY_{n}]" for n, each in enumerate(file[KEY + "tokens"])]
    vocabulary = {token: number for number, token in enumerate(tokens)}
    if len(vocabulary) < len(tokens):
        raise UnsupportedError("the same token twice in its vocabulary")
    special = {role: tokens[number] for role, number in special_ids(file).items()}
    if file[KEY + "model"] == "gpt2":
        backend = _byte_level(file, vocabulary)
    else:
        backend = _sentencepiece(file, vocabulary, special.get("unk"))
    backend.add_tokens(_added_tokens(file, tokens))
    backend.post_processor = _framing(file, tokens)
    options = {f"{role}_token": token for role, token in special.items()} | {VERBATIM_KEY: True}
    kind: Any = PreTrainedTokenizerFast
    tokenizer = kind(tokenizer_object=backend, **options)
    tokenizer.chat_template = _templates(file, tokenizer)
    return tokenizer


def special_ids(file: Settings) -> dict[str, int]:
    """Return the IDs of the special tokens that a file has, by their roles in transformers."""
    usual = SENTENCEPIECE_IDS if file[KEY + "model"] == "llama" else {}
    ids = {role: file.get(f"{KEY}{ROLES[role]}_token_id", usual.get(role, -1)) for role in ROLES}
    return {role: each for role, each in ids.items() if 0 <= each < len(file[KEY + "tokens"])}


def generation_settings(file: Settings, tokenizer: Any) -> dict[str, Any]:
    """Return the contents of generation_config.json."""
    stops = [tokenizer.eos_token_id, *file.get(KEY + "eos_token_ids", ())]
    stops += [file.get(f"{KEY}{role}_token_id") for role in ("eot", "eom")]
    stops += map(tokenizer.get_added_vocab().get, STOP_TOKENS)
    sampling = {name: file.get(f"general.sampling.{key}") for key, name in SAMPLING.items()}
    samples = sampling["temperature"] != 0 and any(sampling.values())
    settings = {
        "bos_token_id": tokenizer.bos_token_id,
        "eos_token_id": [each for each in dict.fromkeys(stops) if each is not None] or None,
        "suppress_tokens": file.get(KEY + "suppress_tokens") or None,
        "repetition_penalty": file.get("general.sampling.penalty_repeat"),
        **({"do_sample": True, **sampling} if samples else {}),
    }
    return {name: each for name, each in settings.items() if each is not None}


def _byte_level(file: Settings, vocabulary: dict[str, int]) -> Any:
    from tokenizers import Regex, Tokenizer, decoders, normalizers, pre_tokenizers
    from tokenizers.models import BPE

    if (name := file.get(KEY + "pre", "default")) == "default":
        raise UnsupportedError("no record of its pre-tokenizer, which early converters left out")
    file.expect(KEY + "pre", *WORD_PATTERNS)
    file.skip(KEY + "add_space_prefix")  # It applies only to SentencePiece.
    backend: Any = Tokenizer(BPE(vocabulary, _merges(file), ignore_merges=name in LIKE_LLAMA3))
    if file.get(KEY + "normalizer.nfc"):
        backend.normalizer = normalizers.NFC()
    splits = [pre_tokenizers.Split(Regex(each), "isolated") for each in WORD_PATTERNS[name]]
    spelling = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    backend.pre_tokenizer = pre_tokenizers.Sequence([*splits, spelling])
    backend.decoder = decoders.ByteLevel()
    return backend


def _sentencepiece(file: Settings, vocabulary: dict[str, int], unknown: str | None) -> Any:
    from tokenizers import Tokenizer, decoders, normalizers, pre_tokenizers
    from tokenizers.models import BPE

    file.expect(KEY + "normalizer.nfc", False)
    has_scores = file[KEY + "model"] == "llama"
    merges = _implied_merges(vocabulary, file[KEY + "scores"]) if has_scores else _merges(file)
    backend: Any = Tokenizer(BPE(vocabulary, merges, unk_token=unknown, byte_fallback=True))
    encoding: list[Any] = [normalizers.Replace(" ", SPACE)]
    decoding: list[Any] = [decoders.Replace(SPACE, " "), decoders.ByteFallback(), decoders.Fuse()]
    has_prefix = file.get(KEY + "add_space_prefix", has_scores)
    if scheme := file.get(KEY + "metaspace.prepend_scheme"):
        backend.pre_tokenizer = pre_tokenizers.Metaspace(SPACE, scheme, split=False)
        has_prefix = scheme != "never"
    elif has_prefix:
        encoding.insert(0, normalizers.Prepend(SPACE))
    if has_prefix:
        decoding.append(decoders.Strip(" ", left=1))
    backend.normalizer = normalizers.Sequence(encoding)
    backend.decoder = decoders.Sequence(decoding)
    return backend


def _merges(file: Settings) -> list[tuple[str, str]]:
    return [(each[: (cut := each.index(" ", 1))], each[cut + 1 :]) for each in file[KEY + "merges"]]


def _implied_merges(vocabulary: Mapping[str, int], scores: Sequence[float]) -> list[Any]:
    """List the merges of SentencePiece, which joins the pair whose result has the best score.

    Among equal scores it takes the leftmost pair, so a run of spaces grows from its start.
    """
    pairs = [
        (token[:cut], token[cut:])
        for token in vocabulary
        for cut in range(len(token) - 1, 0, -1)
        if token[:cut] in vocabulary and token[cut:] in vocabulary
    ]

    def rank(pair: tuple[str, str]) -> tuple[float, int]:
        token = "".join(pair)
        return -scores[vocabulary[token]], 0 if token.strip(SPACE) else -len(pair[0])

    return sorted(pairs, key=rank)


def _added_tokens(file: Settings, tokens: Sequence[str]) -> list[Any]:
    from gguf import TokenType
    from tokenizers import AddedToken

    # The markers of Phi-3 absorb the whitespace after them, which GGUF cannot express.
    is_phi3 = (file.architecture, file[KEY + "model"]) == ("phi3", "llama")
    return [
        AddedToken(
            token,
            special=kind != TokenType.USER_DEFINED,
            normalized=False,
            rstrip=is_phi3 and token not in ("<unk>", "<s>", "<|endoftext|>"),
        )
        for token, kind in zip(tokens, file[KEY + "token_type"], strict=True)
        if kind in (TokenType.UNKNOWN, TokenType.CONTROL, TokenType.USER_DEFINED)
    ]


def _framing(file: Settings, tokens: Sequence[str]) -> Any:
    """Return the step that adds BOS and EOS to a text without a chat template."""
    from tokenizers.processors import TemplateProcessing

    ids = special_ids(file)
    before = ["bos"] if _adds_bos(file) else []
    after = ["eos"] if file.get(KEY + "add_eos_token") else []
    added: Any = [{"id": x, "ids": [ids[x]], "tokens": [tokens[ids[x]]]} for x in before + after]
    return TemplateProcessing(single=[*before, "$A", *after], special_tokens=added)


def _adds_bos(file: Settings) -> bool:
    model = file[KEY + "model"]
    is_usual = model == "llama" or file.get(KEY + "pre") in LIKE_LLAMA3
    # Gemma 4 needs BOS, although its first files say otherwise.
    return bool(file.get(KEY + "add_bos_token", is_usual)) or model == "gemma4"


def _templates(file: Settings, tokenizer: Any) -> Any:
    """Return the chat template, with its variant for tools if there is one."""
    file.skip(*(key for key in file.values if key.startswith(TEMPLATE)))
    default = file.get(TEMPLATE)
    for_tools = file.get(f"{TEMPLATE}.tool_use")
    if _adds_bos(file):
        default = default and _with_bos(default, tokenizer, None)
        for_tools = for_tools and _with_bos(for_tools, tokenizer, [PROBE_TOOL])
    return {"default": default or for_tools, "tool_use": for_tools} if for_tools else default


def _with_bos(template: str, tokenizer: Any, tools: Tools) -> str:
    """Make a template start with BOS, which llama.cpp adds to a chat and transformers does not."""
    prompt = ChatTemplate(with_other_template(tokenizer, template)).probe([QUESTION], tools, True)
    is_missing = prompt and not prompt.lstrip().startswith(tokenizer.bos_token)
    return BOS_LINE + template if is_missing else template
