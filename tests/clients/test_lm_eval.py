"""lm-eval scores a local task through the server as plain transformers does."""

import json
import os
import subprocess
from pathlib import Path

import pytest
import torch

from tests.clients.errands import MODEL, QUESTION

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif("LM_EVAL_PYTHON" not in os.environ, reason="nox -s clients installs it"),
]
transformers = pytest.importorskip("transformers")

ERRAND = Path(__file__).with_name("lm_eval_errand.py")
RECORDS = [
    {"text": "The capital of France is", "choices": [" Paris", " Zürich", " a cheese"], "label": 0},
    {"text": "Two and two make", "choices": [" five.", " four.", " 二十二"], "label": 1},
]
TASKS = {
    "choose": {
        "output_type": "multiple_choice",
        "doc_to_choice": "choices",
        "target_delimiter": "",
    },
    "perplexity": {"output_type": "loglikelihood_rolling", "doc_to_target": "text"},
    "write": {"output_type": "generate_until", "generation_kwargs": {"max_gen_toks": 8}},
    "chat": {"output_type": "generate_until", "doc_to_text": f"{{{{ {QUESTION!r} }}}}"},
}


@pytest.fixture
def responses(url, tmp_path, monkeypatch):
    """Runs a task from a file, and returns the responses for each record."""
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    (data := tmp_path / "records.jsonl").write_text("\n".join(map(json.dumps, RECORDS)))
    common = {
        "dataset_path": "json",
        "dataset_kwargs": {"data_files": {"test": str(data)}, "cache_dir": str(tmp_path)},
        "test_split": "test",
        "doc_to_text": "text",
        "doc_to_target": "label",
    }

    def run(task, model="local-completions", path="completions", **options):
        (tmp_path / "task.yaml").write_text(json.dumps({"task": task, **common, **TASKS[task]}))
        model_args = {"model": MODEL, "base_url": f"{url}/v1/{path}"}
        arguments = {"model": model, "model_args": model_args, "tasks": [task], **options}
        command = [os.environ["LM_EVAL_PYTHON"], "-P", ERRAND, tmp_path, json.dumps(arguments)]
        subprocess.run(command, check=True)
        return json.loads((tmp_path / "responses.json").read_bytes())

    return run


@pytest.fixture(scope="module")
def plain(serve_arguments):
    """The served model and its tokenizer, as transformers loads them."""
    name = serve_arguments[0]
    model = transformers.AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
    return model.requires_grad_(False), transformers.AutoTokenizer.from_pretrained(name)


def score(model, ids, num_given):
    """Return the log-likelihood of the later tokens, and whether they are the greedy ones."""
    logprobs_TV = model(torch.tensor([ids])).logits[0, num_given - 1 : -1].log_softmax(-1)
    targets_T = torch.tensor(ids[num_given:])
    is_greedy = bool((logprobs_TV.argmax(-1) == targets_T).all())
    return pytest.approx(
        float(logprobs_TV.gather(1, targets_T[:, None]).sum()), abs=0.01
    ), is_greedy


def test_scoring(responses, plain):
    model, tokenizer = plain
    for record, found in zip(RECORDS, responses("choose"), strict=True):
        num_given = len(tokenizer.encode(record["text"], add_special_tokens=False))
        texts = [record["text"] + choice for choice in record["choices"]]
        rows = tokenizer(texts, add_special_tokens=False)["input_ids"]
        assert [*map(tuple, found)] == [score(model, ids, num_given) for ids in rows]


def test_perplexity(responses, plain):
    model, tokenizer = plain
    first = tokenizer.bos_token_id or tokenizer.eos_token_id
    for record, (found,) in zip(RECORDS, responses("perplexity"), strict=True):
        ids = [first, *tokenizer.encode(record["text"], add_special_tokens=False)]
        assert found == score(model, ids, 1)[0]


def test_text(responses, plain):
    model, tokenizer = plain
    for record, (found,) in zip(RECORDS, responses("write"), strict=True):
        inputs = tokenizer(record["text"], add_special_tokens=False, return_tensors="pt")
        ids = model.generate(**inputs, max_new_tokens=8, do_sample=False)[0]
        text = tokenizer.decode(ids[inputs["input_ids"].shape[1] :], skip_special_tokens=True)
        assert found == text.partition("\n\n")[0]


def test_chat(responses):
    found = responses(
        "chat", "local-chat-completions", "chat/completions", apply_chat_template=True
    )
    assert all("Paris" in text for (text,) in found)
