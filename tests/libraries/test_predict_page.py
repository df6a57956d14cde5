"""The page shows what `coterie predict` prints for each kind of Hub model."""

# ruff: noqa: F811 (the fixtures are imported)

from __future__ import annotations

import json
import wave
from pathlib import Path

import numpy as np
import pytest
import torch

from coterie.serving.loading.open import open_model
from tests.libraries import sentence_models, task_models
from tests.libraries.tiny_models import save_with_words, transformers
from tests.support.served_pages import (  # noqa: F401
    PHONE,
    browser,
    is_too_wide,
    page,
    predict,
    printed,
    shared_server,
    show,
)

pytestmark = [pytest.mark.processes, pytest.mark.slow]
TEXT, OTHER = "w3 w4 w5 w6", "w7 w8"


@pytest.fixture(autouse=True)
def _on_a_phone(tmp_path, monkeypatch, page):
    monkeypatch.chdir(tmp_path)
    torch.manual_seed(0)
    Path("text.txt").write_text(TEXT)
    Path("pair.csv").write_text(f"text,text_pair\n{TEXT},{OTHER}")
    page.set_viewport_size(PHONE)
    yield
    assert not is_too_wide(page)


def bert_config(*names, **options):
    labels = {"id2label": dict(enumerate(names))} if names else {}
    sizes = task_models.SIZES | {"vocab_size": 64, "max_position_embeddings": 16}
    return transformers.BertConfig(**sizes, initializer_range=0.4, **labels, **options)


def save_bert(head, *names, **options):
    model = getattr(transformers, f"BertFor{head}Classification")(bert_config(*names, **options))
    save_with_words(model, Path("base").resolve(), model_max_length=16)


def printed_field(arguments, name):
    return dict(zip(*printed(arguments), strict=True))[name]


def as_table(found):
    return [[*found[0]], *([*map(str, each.values())] for each in found)]


def test_a_text_classifier_reads_one_text_or_two_and_says_what_it_cuts(page, show):
    save_bert("Sequence", "bad", "good")
    show(open_model("base"))
    page.locator("textarea").first.fill(TEXT)
    assert predict(page)[0] == printed("base text.txt")
    page.get_by_label("text_pair").fill(OTHER)
    assert predict(page)[0] == printed("base pair.csv") != printed("base text.txt")
    page.get_by_label("text_pair").fill(f"{OTHER} " * 20)
    predict(page)
    assert page.text_content("#result p") == "The model reads only 16 tokens of the text."


def test_a_tagger_shows_its_entities_and_no_training_step(page, show):
    save_bert("Token", "O", "B-PER", "I-PER", "B-LOC")
    show(open_model("base"))
    page.fill("textarea", TEXT)
    assert predict(page) == [as_table(json.loads(printed_field("base text.txt", "entities")))]
    assert page.text_content("#weights") == ""


def test_a_multi_label_classifier_shows_its_labels(page, show):
    save_bert("Sequence", *"abcdef", problem_type="multi_label_classification")
    show(open_model("base"))
    page.locator("textarea").first.fill(TEXT)
    assert predict(page) == [as_table(json.loads(printed_field("base text.txt", "labels")))]


def test_a_reranker_scores_a_query_and_a_document(page, show):
    save_bert("Sequence", "score")
    show(open_model("base"))
    page.get_by_label("the query").fill(TEXT)
    page.get_by_label("the document").fill(OTHER)
    assert predict(page) == [[["score"], [printed_field("base pair.csv", "score")]]]


def test_a_translation_is_shown_as_text(page, show):
    task_models.t5()
    show(open_model("base"))
    page.fill("textarea", TEXT)
    assert predict(page) == [[["output"], [printed_field("base text.txt", "output")]]]


def test_a_detector_shows_its_objects(page, show):
    task_models.yolos()
    show(open_model("base", use={"threshold": 0.01}))
    page.get_by_label("an image file").set_input_files(image := "coco/val2017/0.png")
    objects = json.loads(printed_field(f"base {image} --use threshold=0.01", "objects"))
    flat = [{"score": each["score"], "label": each["label"], **each["box"]} for each in objects]
    assert predict(page) == [as_table(flat)]


def test_speech_is_transcribed(page, show):
    for part in task_models.whisper_parts():
        part.save_pretrained("base")
    with wave.open("talk.wav", "wb") as file:
        file.setparams((1, 2, 16000, 0, "NONE", ""))
        file.writeframes(np.random.default_rng(0).integers(-9000, 9000, 16000, np.int16).tobytes())
    show(open_model("base"))
    page.get_by_label("an audio file").set_input_files("talk.wav")
    row = dict(zip(*printed("base talk.wav"), strict=True))
    segments = as_table(json.loads(row.pop("segments")))
    assert row.pop("finish_reason") == "length"
    assert predict(page) == [as_table([row]), segments]
    assert "The transcript was cut off" in page.text_content("#result p")


def test_an_embedding_is_shown_without_the_vectors_of_tokens(page, show, tmp_path):
    folder = sentence_models.save(tmp_path, transformers.BertModel(bert_config()))
    show(open_model(folder))
    page.fill("textarea", TEXT)
    _, values = printed("model text.txt --outputs sentence_embedding")
    assert predict(page) == [[["values of the shape [16]"], [", ".join(values)]]]
