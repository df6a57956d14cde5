"""The names of the fields in the published forms of fine-tuning data."""

from __future__ import annotations

import ast
import json
import math
import warnings
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import lru_cache
from typing import Any

CONVERSATIONS = ("messages", "conversations", "conversation")
PROMPTS = ("instruction", "prompt", "question", "input", "user")
CONTEXTS = ("input", "context")  # appended to the prompt
RESPONSES = ("output", "completion", "answer", "response", "assistant")
SYSTEM_PROMPTS = ("system", "system_prompt")
REASONINGS = (
    *("reasoning_content", "reasoning", "reasoning_trace", "thinking", "thought", "thoughts"),
    *("chain_of_thought", "cot", "complex_cot", "rationale"),
)
# These names count only in a record that lacks the usual ones.
OTHER_PROMPTS = ("query", "problem", "inputs", "input_text", "questions", "human", "context")
OTHER_RESPONSES = (
    *("solution", "targets", "target", "target_text", "output_text", "outputs", "answers"),
    *("reply", "bot", "gpt"),
)
TURN_LISTS = ("dialog", "dialogue", "turns", "utterances", "data")  # of alternating texts
SPEAKERS = ("role", "from", "speaker")
MESSAGE_TEXTS = ("content", "value", "text", "message")
STANDARD_ROLES = ("system", "user", "assistant", "tool")
FORMS = (
    *((name,) for name in CONVERSATIONS),
    *((prompt, response) for prompt in PROMPTS for response in RESPONSES),
    ("text",),
)
OTHER_FORMS = (
    *((p, r) for p in (*PROMPTS, *OTHER_PROMPTS) for r in (*RESPONSES, *OTHER_RESPONSES)),
    *((speaker, text) for speaker in SPEAKERS for text in MESSAGE_TEXTS),
)
PAIR_NAMES = (
    ("chosen", "rejected"),
    *((f"chosen_{x}", f"rejected_{x}") for x in ("response", "messages", "completion", "answer")),
    ("chosen_output", "rejected_output"),
    ("preferred_output", "non_preferred_output"),  # OpenAI
)
KNOWN_FORMS = (
    "`messages`, `conversations`, `instruction` and `output`, `prompt` and `completion`, "
    "`question` and `answer`, or `text`"
)
COLUMN_NAMES = {
    "messages": CONVERSATIONS,
    "prompt": PROMPTS,
    "context": CONTEXTS,
    "reasoning": REASONINGS,
    "response": RESPONSES,
    "system": SYSTEM_PROMPTS,
    "tools": ("tools",),
    "text": ("text",),
    "chosen": (),
    "rejected": (),
}
NAME_COLUMNS = "Add them, or name your own, as in --columns prompt=NAME,response=NAME."
SHAREGPT_ROLES = {
    **dict.fromkeys(("human", "prompter", "customer"), "user"),
    **dict.fromkeys(("gpt", "chatgpt", "bing", "bard", "bot", "model", "ai", "agent"), "assistant"),
    **dict.fromkeys(("observation", "function_response", "tool_response"), "tool"),
}
CALL_ROLES = ("function_call", "tool_call")
MAX_LITERAL_CHARS = 4_000_000  # Python's parser needs far more memory than the text.


def standard_role(speaker: object) -> object:
    """Return the role that a name such as `Human` stands for, or else the name."""
    if not isinstance(speaker, str):
        return speaker
    return SHAREGPT_ROLES.get(name := speaker.strip().lower(), name)


def is_filled(value: object) -> bool:
    """Return whether a field has a value. pandas writes NaN for an empty cell."""
    return value not in (None, "", []) and not (isinstance(value, float) and math.isnan(value))


def parse_cell(value: object, starts: tuple[str, ...] = ("{'", "[{'")) -> Any:
    """Parse objects that a cell holds as JSON, or as pandas prints them. Keep any other value."""
    if not isinstance(value, str) or not (text := value.strip()).startswith(("{", "[")):
        return value
    with suppress(ValueError, RecursionError):
        return json.loads(value)
    if text.startswith(starts) and len(value) <= MAX_LITERAL_CHARS:
        with (
            suppress(ValueError, TypeError, SyntaxError, RecursionError, MemoryError),
            warnings.catch_warnings(action="ignore"),
        ):
            # NumPy prints an array without commas.
            return json.loads(json.dumps(ast.literal_eval(text.replace("}\n {", "}, {"))))
    return value


def leaves(value: object, path: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the values at any depth with their paths. The items of a list share its path.

    >>> [*leaves({"Votes": [{"up": 1}, {"up": 0}]})]
    [('votes.up', 1), ('votes.up', 0)]
    """
    if isinstance(value, dict):
        for name, each in value.items():
            yield from leaves(each, f"{path}.{field_name(name)}" if path else field_name(name))
    elif isinstance(value, list):
        for each in value:
            yield from leaves(each, path)
    else:
        yield path, value


@lru_cache(maxsize=4096)
def field_name(name: str) -> str:
    return "_".join(name.replace("\ufeff", "").replace("\u200b", "").lower().split())


def are_messages(items: Sequence[object]) -> bool:
    return bool(items) and all(
        isinstance(item, dict) and ("role" in item or item.keys() >= {"from", "value"})
        for item in items
    )
