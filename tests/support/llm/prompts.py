"""Chat templates with reasoning, dates and content parts."""

from __future__ import annotations

from tests.support.llm.chats import CHATML, tokenizers, transformers

MARKS = [
    "<start>",
    "<end>",
    "<think>",
    "</think>",
    "<user>",
    "<tool>",
    "<call>",
    "<done>",
    "<wait>",
]
CALLS = "{% for c in m.tool_calls %}({{ c.function.arguments.x }}){% endfor %}"
REASON = "m.get('reasoning_content', '')"


def template(response: str, opening: str = "", end: str = "<end>") -> str:
    """Build a template from the body of a response, and from the text that ends a prompt."""
    return (
        "{% for m in messages %}<start>{{ m.role }}:{% if m.role == 'assistant' %}"
        f"{response}{end}{{% else %}}{{{{ m.content }}}}<end>{{% endif %}}{{% endfor %}}"
        f"{{% if add_generation_prompt %}}<start>assistant:{opening}{{% endif %}}"
    )


# Only the last response keeps its thought.
THOUGHT = (
    "{% if loop.last and not add_generation_prompt %}{{ '<think>\n' ~ REASON ~ '\n</think>' }}"
)
THOUGHT = THOUGHT.replace("REASON", REASON) + "{% endif %}{{ m.content }}" + CALLS
THINKS = template(
    THOUGHT, "{{ '<think>\n\n</think>' if enable_thinking is false else '<think>\n' }}"
)
PARTS = CHATML.replace("{{ m.content }}", "{% for p in m.content %}{{ p.text }}{% endfor %}")
DATED = "{% macro day() %}{{ strftime_now('%d %b %Y') }}{% endmacro %}{{ day() }}" + CHATML


def make_tokenizer(source: str | None):
    """One token for each byte, and one for two line breaks, as in most vocabularies."""
    pieces = [*sorted(tokenizers.pre_tokenizers.ByteLevel.alphabet()), "ĊĊ"]
    model = tokenizers.models.BPE({piece: n for n, piece in enumerate(pieces)}, [("Ċ", "Ċ")])
    backend = tokenizers.Tokenizer(model)
    backend.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False)
    backend.decoder = tokenizers.decoders.ByteLevel()
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=backend, eos_token="<eos>")
    tokenizer.add_tokens(MARKS)
    tokenizer.chat_template = source
    return tokenizer


def says(content: str, reasoning: str = "", calls: str = "") -> dict:
    listed = [{"function": {"name": "f", "arguments": {"x": x}}} for x in calls]
    fields = {"reasoning_content": reasoning, "tool_calls": listed}
    return {"role": "assistant", "content": content} | {k: v for k, v in fields.items() if v}


ASK, RESULT = {"role": "user", "content": "q"}, {"role": "tool", "content": "r"}
