"""Steps of the README's commands that the tests of other systems share."""

from __future__ import annotations

import json
import re
import urllib.request

import pytest

INVITE = "--invite", "--set", "listen=127.0.0.1:0", "--json"
CHINESE = "你好世界"


def await_text(stream, pattern):
    seen = ""
    for line in stream:
        if found := re.search(pattern, line):
            return found[0]
        seen += line
    raise AssertionError(f"{pattern} was not printed: {seen}")


def ask_server(machine, words, path, body=None):
    """Start a server, send it one request, and stop it with Ctrl-C."""
    server = machine.start(*words, "--port", 0, "--json")
    url, _, token = await_text(server.stdout, r'http://127\.0\.0\.1:[^"]+').partition("/#token=")
    headers = {"Content-Type": "application/json", "Authorization": f"Bearer {token}"}
    request = urllib.request.Request(url + path, body and json.dumps(body).encode(), headers)
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as response:
        content = response.read().decode()
    machine.press_ctrl_c(server)
    stopped = machine.finish(server)
    assert stopped.code == 0, stopped.err
    assert not machine.await_empty()
    return content


def join_by_code(machine, owner, run, name):
    code = await_text(run.stderr, r"(?<=coterie join )\d+-\w+-\w+")
    endpoint = owner.await_event(lambda event: event.get("endpoint"), name)["endpoint"]
    return machine.start("join", code, "--at", endpoint, "--name=other", "--accept-code")


def write_language_model(folder):
    """Write a tiny model whose words are Chinese, and conversations in which it repeats one."""
    transformers = pytest.importorskip("transformers")
    import tokenizers

    words = ["</s>", "未知", "user", "assistant", CHINESE, "再见", *map(str, range(58))]
    backend = tokenizers.Tokenizer(
        tokenizers.models.WordLevel({word: at for at, word in enumerate(words)}, "未知")
    )
    backend.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=backend, eos_token="</s>")
    tokenizer.chat_template = (
        "{% for m in messages %}{{ m.role }} {{ m.content }} </s> {% endfor %}"
        "{% if add_generation_prompt %}assistant {% endif %}"
    )
    tokenizer.save_pretrained(folder / "model")
    sizes = {"hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 2}
    config = transformers.LlamaConfig(
        vocab_size=64, num_attention_heads=2, eos_token_id=0, initializer_range=0.2, **sizes
    )
    transformers.set_seed(0)
    transformers.LlamaForCausalLM(config).save_pretrained(folder / "model")
    chats = [{"question": f"{n} {w}", "answer": w} for n in range(40) for w in (CHINESE, "再见")]
    problems = [{"prompt": str(n), "answer": str(2 * n)} for n in range(28)]
    for name, records in {"chats": chats, "problems": problems}.items():
        lines = (json.dumps(each, ensure_ascii=False) for each in records)
        (folder / f"{name}.jsonl").write_text("\n".join(lines), "utf-8")
