"""Renders responses as `data_version` 1 and 2 do, so that stored runs keep their examples."""

from __future__ import annotations

from coterie.errors import JobError
from coterie.llm.chat.chat_template import ChatTemplate, closing_tokens
from coterie.llm.training_data.chat_rendering import Turn, num_shared
from coterie.llm.training_data.chats import Chat


class FormerTurns:
    """Ends each response with one fixed token, and ignores thoughts that the prompt opens."""

    def __init__(self, template: ChatTemplate) -> None:
        self._template = template
        self._end_token = next(iter(closing_tokens(template.tokenizer)), None)

    def __call__(self, chat: Chat, position: int) -> Turn:
        template = self._template
        messages = chat.messages[: position + 1]
        prompt = template.text(messages[:-1], chat.tools, is_prompt=True)
        whole = template.text(messages, chat.tools, is_prompt=False)
        template.check_roles(messages[:-1], chat.tools, prompt)
        template.check_tools(messages, chat.tools, whole, is_prompt=False)
        ending = template.tokenizer.eos_token or ""
        if self._end_token is not None and self._end_token in whole[num_shared(prompt, whole) :]:
            whole, ending, _ = whole.rpartition(self._end_token)
        else:
            whole = whole.rstrip()
        if whole.startswith(prompt):
            return Turn(prompt, whole[len(prompt) :] + ending)
        return Turn(prompt, _find_response(prompt, whole, messages[-1]["content"].strip()) + ending)


def _find_response(prompt: str, whole: str, content: str) -> str:
    """Find the response if the template renders the prompt differently once a response follows."""
    start = whole.rfind(content) if content else -1
    if start < 0:
        raise JobError(
            "The model's chat template changes the response, so its tokens cannot be found. Write "
            "the formatted conversations into a `text` field instead."
        )
    if prompt.startswith(whole[:start]):  # The prompt adds an opening, such as <think>.
        return whole[start:].removeprefix(prompt[start:].strip())
    has_space = whole[start - 1] == " " and not prompt[-1].isspace()
    return whole[start - has_space :]
