"""The tokenizer's routes, with which an evaluation harness works without the model's files."""

from __future__ import annotations

from typing import TYPE_CHECKING

from coterie.serving.http.parameters import Json, Parameters, invalid

if TYPE_CHECKING:
    from coterie.serving.models.language_model import LanguageModel

# A harness tokenizes whole documents, and only then divides them into windows of the context.
MAX_CHARACTERS = 1 << 22
MAX_TOKENS = 1 << 20


class TokenizeParameters(Parameters):
    """The body of a request for the token ids of a text."""

    prompt: str
    add_special_tokens: bool = True


class DetokenizeParameters(Parameters):
    """The body of a request for the text of token ids."""

    tokens: list[int]


def tokenize(parameters: TokenizeParameters, model: LanguageModel) -> Json:
    """Return the token ids of a text, in which special tokens are recognised."""
    if len(parameters.prompt) > MAX_CHARACTERS:
        raise invalid(f"`prompt` has more than {MAX_CHARACTERS:,} characters. Divide it.", "prompt")
    tokens = model.tokenizer(
        parameters.prompt, add_special_tokens=parameters.add_special_tokens, verbose=False
    )["input_ids"]
    context_tokens = model.engine.limits.context_tokens
    return {"tokens": tokens, "count": len(tokens), "max_model_len": context_tokens}


def detokenize(parameters: DetokenizeParameters, model: LanguageModel) -> Json:
    """Return the text of token ids, including their special tokens."""
    tokens = parameters.tokens
    size = model.engine.limits.vocabulary_size
    if len(tokens) > MAX_TOKENS or not all(0 <= token < size for token in tokens):
        raise invalid(f"Send at most {MAX_TOKENS:,} `tokens`, from 0 to {size - 1}.", "tokens")
    return {"prompt": model.tokenizer.decode(tokens, clean_up_tokenization_spaces=False)}
