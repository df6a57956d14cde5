"""Grammars, markups and requests for constrained generation."""

from dataclasses import replace

import pytest

from coterie.llm.constraints.constrain import constrained
from coterie.llm.constraints.rules import OutputRules
from coterie.llm.generation.request import Request, Sampling
from coterie.llm.responses.markup import NAME, ArgumentTags, CallFormat, Markup, Thought
from tests.support.llm.generation import tiny

pytest.importorskip("llguidance")

THOUGHT = Thought("<think>\n", "\n</think>\n\n")
OBJECT = ('<call>\n{"name": "', '", "arguments": ', "}\n</call>", '}\n</call>\n<call>\n{"name": "')
PARAMETER = ArgumentTags("<parameter=", ">\n", ">\n", "\n</parameter>\n")
KEY_VALUE = ArgumentTags("<key>", "</key><value>", "</key><value>", "</value>")
CHANNEL = Thought("<|channel|>analysis<|message|>", "<|end|><|start|>assistant")
FINAL = "<|channel|>final<|message|>"
MARKUPS = {
    "json": Markup(THOUGHT, CallFormat("json", *OBJECT)),
    "unmarked": Markup(None, CallFormat("json", '{"name": "', '", "parameters": ', "}")),
    "python": Markup(None, CallFormat("python", "<|call|>[", "", "]<|done|>", ", ")),
    "bare": Markup(THOUGHT, CallFormat("bare", "<c>call:", "", "</c>", "</c><c>call:", '<|"|>')),
    "xml": Markup(
        THOUGHT,
        CallFormat("tags", "<call>\n<function=", ">\n", "</function>\n</call>", tags=PARAMETER),
        thought_state="open",
    ),
    "keys": Markup(None, CallFormat("tags", "<c>", "", "</c>", "</c><c>", tags=KEY_VALUE)),
    "channels": Markup(
        CHANNEL,
        CallFormat("json", " to=functions.", "<|channel|>commentary json<|message|>", ""),
        FINAL,
        FINAL,
    ),
    "recipients": Markup(
        Thought(" to=self<|message|>", CHANNEL.closing),
        CallFormat("tags", " to=", f'<|message|><run name="{NAME}">', "</run>", tags=PARAMETER),
        " to=user<|message|>",
    ),
}


def closed(**properties):
    required = {"required": [*properties], "additionalProperties": False}
    return {"type": "object", "properties": properties, **required}


PERSON = closed(name={"type": "string", "maxLength": 6}, age={"enum": [1, 22]})


def constrain(tokenizer, rules, markup=MARKUPS["json"], **fields):
    request = Request((1, 2), **fields)
    return constrained(request, rules, markup, tokenizer, {tokenizer.eos_token_id})


def padded_model(tokenizer):
    sizes = {"vocab_size": len(tokenizer) + 50, "max_position_embeddings": 1024}
    return tiny(**sizes, eos_token_id=tokenizer.eos_token_id)


def requests_for(tokenizer):
    request = constrain(tokenizer, OutputRules(PERSON), Markup(), logprobs=2)
    samplings = [Sampling(seed=0), Sampling(seed=1, top_k=3, top_p=0.5), Sampling(temperature=0)]
    return [replace(request, sampling=each) for each in samplings]
