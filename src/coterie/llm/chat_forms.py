"""The names of the fields in the published forms of fine-tuning data."""

from __future__ import annotations

from collections.abc import Sequence

CONVERSATIONS = ("messages", "conversations", "conversation")
PROMPTS = ("instruction", "prompt", "question", "input", "user")
CONTEXTS = ("input", "context")  # appended to the prompt
RESPONSES = ("output", "completion", "answer", "response", "assistant")
SYSTEM_PROMPTS = ("system", "system_prompt")
FORMS = (
    *((name,) for name in CONVERSATIONS),
    *((prompt, response) for prompt in PROMPTS for response in RESPONSES),
    ("text",),
)
KNOWN_FORMS = (
    "`messages`, `conversations`, `instruction` and `output`, `prompt` and `completion`, "
    "`question` and `answer`, or `text`"
)
SHAREGPT_ROLES = {"human": "user", "gpt": "assistant", "bot": "assistant", "model": "assistant"}


def field_name(name: str) -> str:
    return "_".join(name.replace("\ufeff", "").replace("\u200b", "").lower().split())


def are_messages(items: Sequence[object]) -> bool:
    return bool(items) and all(
        isinstance(item, dict) and ("role" in item or item.keys() >= {"from", "value"})
        for item in items
    )
