"""Reads conversations that are stored as one text, with a label before each turn."""

from __future__ import annotations

import re

_USERS = ("human", "user", "prompter")
_SPEAKERS = "|".join((*_USERS, "assistant", "bot", "gpt", "system"))
# Guanaco, then RedPajama, then HH-RLHF and Vicuna. The first label decides the style of a text.
_LABELS = [
    re.compile(each, re.IGNORECASE)
    for each in (
        rf"### ?({_SPEAKERS}):",
        rf"<({_SPEAKERS})>:",
        rf"(?:^|(?<=\n))({_SPEAKERS}):",
    )
]
_LLAMA_TURN = re.compile(r"\s*(?:<s>)?\s*\[INST\](.*?)\[/INST\](.*?)(?:</s>|\Z)", re.DOTALL)
_LLAMA_SYSTEM = re.compile(r"\s*<<SYS>>(.*?)<</SYS>>(.*)", re.DOTALL)
_END = re.compile(r"(</s>|<\|endoftext\|>)\Z")


class Document(str):
    """The whole content of a text file. It may hold any number of transcripts, so it is not one."""


def parse_transcript(text: str) -> list[dict[str, str]]:
    """Return the messages of a transcript, or none if the text is not one.

    >>> [each["role"] for each in parse_transcript("### Human: Hi### Assistant: Hello")]
    ['user', 'assistant']
    >>> parse_transcript("User: a person who uses something")
    []
    """
    if isinstance(text, Document):
        return []
    turns = _labelled_turns(text.lstrip()) or _llama_turns(text)
    if not {role for role, _ in turns} >= {"user", "assistant"}:
        return []
    return [{"role": role, "content": _END.sub("", each.strip()).strip()} for role, each in turns]


def _labelled_turns(text: str) -> list[tuple[str, str]]:
    if (label := next((each for each in _LABELS if each.match(text)), None)) is None:
        return []
    _, *parts = label.split(text)
    return [*zip(map(_role, parts[::2]), parts[1::2], strict=True)]


def _role(speaker: str) -> str:
    speaker = speaker.lower()
    return "user" if speaker in _USERS else "system" if speaker == "system" else "assistant"


def _llama_turns(text: str) -> list[tuple[str, str]]:
    turns: list[tuple[str, str]] = []
    end = 0
    while found := _LLAMA_TURN.match(text, end):
        prompt, response = found.groups()
        if "[INST]" in response or "[TOOL_" in response:  # It is in another model's own format.
            return []
        if system := _LLAMA_SYSTEM.match(prompt):
            turns.append(("system", system[1]))
            prompt = system[2]
        turns += [("user", prompt), ("assistant", response)]
        end = found.end()
    unanswered = re.fullmatch(r"\s*((<s>)?\s*\[INST\].*)?", text[end:], re.DOTALL)
    return turns if unanswered else []
