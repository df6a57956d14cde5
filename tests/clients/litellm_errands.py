"""Prints what LiteLLM gets from a server through each API. It runs in LiteLLM's own environment."""

import json
import sys
from functools import partial
from pathlib import Path

SCHEMA = {"type": "object", "properties": {"path": {"type": "string"}}}
TOOLS = [{"type": "function", "function": {"name": "read", "parameters": SCHEMA}}]


def main(url, model):
    import litellm

    litellm.telemetry = False
    for provider in "openai", "hosted_vllm", "openai/responses", "anthropic":
        base = url if provider == "anthropic" else f"{url}/v1"
        ask = partial(litellm.completion, f"{provider}/{model}", api_base=base, api_key="none")
        messages = [{"role": "user", "content": text} for text in ("Hi.", "Read note.txt.")]
        chunks = ask(messages, stream=True)
        streamed = "".join(chunk.choices[0].delta.content or "" for chunk in chunks)
        message = ask(messages, tools=TOOLS).choices[-1].message
        (call,) = message.tool_calls
        note = Path(json.loads(call.function.arguments)["path"]).read_text()
        messages += [message, {"role": "tool", "tool_call_id": call.id, "content": note}]
        answer = ask(messages, tools=TOOLS).choices[-1].message.content
        errors = []
        for stream in False, True:
            try:
                list(ask([{"role": "user", "content": "x" * 2000}], stream=stream))
            except Exception as error:
                errors.append(type(error).__name__)
        print(f"{provider}: {answer} | {streamed} | {' '.join(errors)}")


if __name__ == "__main__":
    main(*sys.argv[1:])
