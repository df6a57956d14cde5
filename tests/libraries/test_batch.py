"""Batch inference gives what the model's library gives, wherever a row is computed."""

import csv
import json
import shutil
from dataclasses import replace
from pathlib import Path
from urllib.request import Request, urlopen

import numpy as np
import pytest

import coterie
from coterie.errors import JobError
from coterie.serving.batch.messages import Order
from coterie.serving.batch.predictor import Predictor
from coterie.serving.loading.open import open_model
from tests.libraries import reciter
from tests.libraries.sentence_models import library, modules, save
from tests.libraries.tiny_models import bert, transformers
from tests.support.http_server import serving
from tests.support.llm.post_training import save_model

PROMPTS = ["1", "2 + 3", "4 + 5 + 6", "1"]
MACHINES = [
    {},
    pytest.param({"agents": 2}, marks=pytest.mark.processes),
    pytest.param({"stages": 2}, marks=pytest.mark.processes),
]


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write(records):
    Path("rows.jsonl").write_text("\n".join(map(json.dumps, records)))
    return "rows.jsonl"


def test_embeddings_return_to_the_order_of_their_texts(tmp_path):
    folder = save(tmp_path, bert("BertModel"), modules.Normalize())
    texts = [f"w{3 + n % 9} " * (1 + n * 7 % 13) for n in range(300)]
    path = coterie.predict(folder, write({"text": each} for each in texts), "out.npy")
    wanted = library.SentenceTransformer(str(folder), device="cpu").encode(texts)
    np.testing.assert_allclose(np.load(path), wanted, atol=1e-5)
    coterie.predict(folder, "rows.jsonl", "out.json", outputs=["sentence_embedding"])
    assert [*json.loads(Path("out.json").read_text())[0]] == ["sentence_embedding"]


@pytest.mark.slow
@pytest.mark.parametrize("machines", MACHINES)
def test_greedy_responses_are_those_of_transformers(tmp_path, machines):
    save_model(folder := tmp_path / "model")
    rows = coterie.predict(folder, write({"prompt": p} for p in PROMPTS), max_tokens=6, **machines)
    generate = transformers.pipeline("text-generation", str(folder), device="cpu")
    for row, prompt in zip(rows, PROMPTS, strict=True):
        (found,) = generate(
            [{"role": "user", "content": prompt}], max_new_tokens=6, do_sample=False
        )
        assert row["output"].strip() == found["generated_text"][-1]["content"].strip()


@pytest.mark.slow
@pytest.mark.parametrize("machines", MACHINES)
def test_a_sample_depends_on_the_seed_and_its_position(tmp_path, machines):
    save_model(folder := tmp_path / "model")
    given = folder, write({"prompt": each} for each in PROMPTS)
    options = {"temperature": 5.0, "max_tokens": 8}
    rows = coterie.predict(*given, **options, **machines)
    assert rows == coterie.predict(*given, **options) != coterie.predict(*given, **options, seed=1)
    assert rows[0] != rows[3]


@pytest.mark.parametrize("num_beams", [1, 2])
def test_a_csv_file_marks_a_response_that_was_cut_off(tmp_path, num_beams):
    folder = reciter.save_reciter(tmp_path / "model")
    path = Path(folder, "generation_config.json")
    path.write_text(json.dumps(json.loads(path.read_text()) | {"num_beams": num_beams}))
    out = coterie.predict(folder, write([{"prompt": "A"}]), max_tokens=1, out=tmp_path / "a.csv")
    assert (
        next(csv.DictReader(out.read_text("utf-8-sig").splitlines()))["finish_reason"] == "length"
    )


def test_a_served_prediction_marks_a_response_that_was_cut_off(tmp_path):
    model = open_model(str(reciter.save_reciter(tmp_path / "model")), use={"max_tokens": 1})
    with serving(model) as (port, _):
        request = Request(
            f"http://127.0.0.1:{port}/v1/models/model:predict", b'{"instances": ["A"]}'
        )
        with urlopen(request) as response:
            assert "Sample 0: The response was cut off" in json.load(response)["warnings"][0]


def test_responses_follow_a_schema_and_say_why_they_end(tmp_path):
    given = reciter.save_reciter(tmp_path / "model"), write([{"prompt": "A"}])
    (row,) = coterie.predict(*given, schema={"enum": ["Rome"]})
    assert row == {"output": '"Rome"', "finish_reason": "stop"}
    assert coterie.predict(*given, max_tokens=1)[0]["finish_reason"] == "length"
    with pytest.raises(JobError, match="schema"):
        coterie.predict(*given, schema={"type": "town"})


def test_an_openai_batch_file_gets_a_response_or_an_error_for_each_request(tmp_path):
    bodies = {"good": {"messages": [{"role": "user", "content": "A"}], "temperature": 0}, "bad": {}}
    request = {"method": "POST", "url": "/v1/chat/completions"}
    path = write({"custom_id": name, **request, "body": body} for name, body in bodies.items())
    good, bad = coterie.predict(reciter.save_reciter(tmp_path / "model"), path, max_errors=1)
    assert reciter.ANSWER in good["response"]["body"]["choices"][0]["message"]["content"]
    assert (good["error"], bad["custom_id"], bad["response"]) == (None, "bad", None)
    assert "messages" in bad["error"]["message"]


def test_a_received_copy_of_a_model_describes_itself_like_the_original(tmp_path):
    folder = save(tmp_path, bert("BertModel"))
    models = map(open_model, [folder, shutil.copytree(folder, tmp_path / "copy")])
    own, received = (Predictor(replace(m, name="model"), Order(is_pooled=True)) for m in models)
    assert own.info == received.info
