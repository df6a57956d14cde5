"""Chat templates for each format of tool calls."""

import pytest

transformers = pytest.importorskip("transformers")
tokenizers = pytest.importorskip("tokenizers")

ASK = {"role": "user", "content": "Go."}
TYPES = {"line": {"type": "integer"}, "text": {"type": "string"}}
TOOLS = [{"type": "function", "function": {"name": "put", "parameters": {"properties": TYPES}}}]
ARGUMENTS = {"line": 3, "text": "    12\n"}
CALL = {"id": "a1b2c3d4e", "function": {"name": "put", "arguments": ARGUMENTS}}
LISTING = "{% if tools %}{{ tools | tojson }}{% endif %}"
THOUGHT = "{% if m.thinking %}<think>\n{{ m.thinking }}\n</think>\n\n{% endif %}{{ m.content }}"
SWITCH = "{% if enable_thinking is false %}<think></think>{% endif %}"
EACH = "{% for k, v in f.arguments.items() %}"
COMMA = "{{ ', ' if not loop.last }}{% endfor %}"
FORMATS = {
    "tags": "<call>\n{{ f | tojson }}\n</call>",
    "list": "[CALLS][{{ {'name': f.name, 'arguments': f.arguments, 'id': call.id} | tojson }}]",
    "name first": "[CALLS]{{ f.name }}[ID]{{ call.id }}[ARGS]{{ f.arguments | tojson }}",
    "unmarked": "{{ {'name': f.name, 'parameters': f.arguments} | tojson }}",
    "fenced": "<call>function<sep>{{ f.name }}\n```json\n{{ f.arguments | tojson }}\n```</call>",
    "xml": "<call>\n<f={{ f.name }}>\n"
    + EACH
    + "<p={{ k }}>\n{{ v }}\n</p>\n{% endfor %}</f></call>",
    "pairs": "<call>{{ f.name }}" + EACH + "<k>{{ k }}</k><v>{{ v }}</v>{% endfor %}</call>",
    "python": "<call>[{{ f.name }}(" + EACH + "{{ k }}={{ v | tojson }}" + COMMA + ")]</call>",
    "bare": "<call>{{ f.name ~ '{' }}"
    + EACH
    + "{{ k }}:{{ '<q>' ~ v ~ '<q>' if v is string else v }}"
    + COMMA
    + "}</call>",
}
CHANNELS = (
    LISTING + "{% for m in messages %}<start>{{ m.role }}"
    "{% if m.thinking and m.content and m.tool_calls %}{{ raise_exception('Both') }}{% endif %}"
    "{% if m.thinking %}<channel>analysis<say>{{ m.thinking }}<next><start>assistant{% endif %}"
    "{% if m.tool_calls %}{% set f = m.tool_calls[0].function %} to=functions.{{ f.name }}"
    "<channel>commentary<say>{{ f.arguments | tojson }}"
    "{% else %}<channel>final<say>{{ m.content }}{% endif %}<end>{% endfor %}"
    "{% if add_generation_prompt %}<start>assistant{% endif %}"
)
SPECIAL = ["<end>", "<start>", "<channel>", "<say>", "<next>", "[CALLS]", "[ARGS]", "<q>", "<call>"]


def template(call="", head=LISTING, opening=SWITCH):
    return (
        head + "{% for m in messages %}<start>{{ m.role }}:" + THOUGHT
        + "{% for call in m.tool_calls or [] %}{% set f = call.function %}" + call
        + "{% endfor %}<end>{% endfor %}"
        + "{% if add_generation_prompt %}<start>assistant:" + opening + "{% endif %}"
    )  # fmt: skip


def make_tokenizer(source, added=(), special=SPECIAL):
    level = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    vocabulary = {piece: n for n, piece in enumerate(sorted(level.alphabet()))}
    core = tokenizers.Tokenizer(tokenizers.models.BPE(vocabulary, []))
    core.pre_tokenizer, core.decoder = level, tokenizers.decoders.ByteLevel()
    core.add_special_tokens(special)
    core.add_tokens(list(added))
    return transformers.PreTrainedTokenizerFast(
        tokenizer_object=core, eos_token="<end>", chat_template=source
    )
