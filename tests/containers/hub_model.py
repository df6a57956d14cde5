"""Puts a tiny language model into a Hub cache, and compares its server with Transformers."""

import hashlib
import json

from tests.containers.cluster import ask

PROMPT = "2 + 2?"
NUM_TOKENS = 8


def cache_as_hub_model(model, cache, monkeypatch):
    """Store a folder as a download would, with links to blobs, and return its name on the Hub."""
    repository = cache / f"models--team--{model.name}"
    snapshot = repository / "snapshots" / ("a" * 40)
    for folder in (snapshot, repository / "blobs", repository / "refs"):
        folder.mkdir(parents=True)
    (repository / "refs/main").write_text(snapshot.name)
    for file in model.iterdir():
        blob = f"blobs/{hashlib.sha256(file.read_bytes()).hexdigest()}"
        (repository / blob).write_bytes(file.read_bytes())
        (snapshot / file.name).symlink_to(f"../../{blob}")
    monkeypatch.setenv("HF_HUB_CACHE", str(cache))
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    return f"team/{model.name}"


def served_text(address, token, name):
    body = {"model": name, "prompt": PROMPT, "max_tokens": NUM_TOKENS, "temperature": 0}
    return json.loads(ask(f"http://{address}:8080/v1/completions", token, body))["choices"][0][
        "text"
    ]


def generated_text(folder, adapter=None):
    import peft
    import transformers

    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    model = transformers.AutoModelForCausalLM.from_pretrained(folder)
    if adapter:  # It also stops at the token that ends a turn.
        model.generation_config = transformers.GenerationConfig.from_pretrained(adapter)
        model = peft.PeftModel.from_pretrained(model, adapter)
    ids = tokenizer(PROMPT, return_tensors="pt").input_ids
    output = model.generate(input_ids=ids, do_sample=False, max_new_tokens=NUM_TOKENS)
    return tokenizer.decode(output[0, ids.shape[1] :], skip_special_tokens=True)
