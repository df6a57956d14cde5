"""Scripts and models of sentence-transformers give the results of that library."""

import json

import numpy as np
import pytest
import torch

from coterie.errors import JobError
from coterie.serving.loading.open import open_model
from tests.libraries.forked_runs import Runs
from tests.libraries.sentence_models import library, modules, save
from tests.libraries.tiny_models import bert, llama, save_with_words, t5

TEXTS = ["w3", " w4 W5 w6 ", "w7 w8 w9 " * 9, "w10 unknown"]
TEMPLATE = "{% for message in messages %}w3 {{ message.content }} w4{% endfor %}"
MODES = ("cls", "max", "mean", "mean_sqrt_len_tokens", "weightedmean", "lasttoken")


@pytest.mark.processes
@pytest.mark.slow
def test_in_batch_negatives_switch_to_real_ranks_and_resume_after_a_rank_dies(desk):
    folder = save_with_words(bert("BertModel"), desk.folder / "model")
    options = {"folder": folder, "learning_rate": 0.01, "save_steps": 2, "kills": [5]}
    Runs(desk).compare_ranks("with_sentence_transformers.py", options)


def assert_same_embeddings(folder):
    wanted = library.SentenceTransformer(str(folder), device="cpu").encode(TEXTS)
    model = open_model(folder, device="cpu", use={"pooling": True})
    found = model.predict({"input": np.array(TEXTS, dtype=object)})["sentence_embedding"]
    np.testing.assert_allclose(found, wanted, atol=1e-5)


@pytest.mark.smoke
def test_embeddings_pass_through_all_modules(tmp_path):
    base = bert("BertModel")
    dense = modules.Dense(16 * len(MODES), 8, activation_function=torch.nn.GELU())
    head = dense, modules.Dropout(), modules.LayerNorm(8), modules.Normalize()
    options = {"prompts": {"query": "w11 "}, "default_prompt_name": "query", "truncate_dim": 6}
    assert_same_embeddings(save(tmp_path, base, *head, mode=MODES, **options))


@pytest.mark.parametrize(
    ("make", "options"),
    [
        (llama, {"mode": ("mean", "lasttoken"), "tokenizer": {"padding_side": "left"}}),
        (t5, {"transformer": {"max_seq_length": 5}}),
        (llama, {"transformer": {"processing_kwargs": {"text": {"max_length": 5}}}}),
    ],
    ids=["left-padding", "encoder", "max-length"],
)
def test_embeddings_follow_the_settings_that_the_library_saves(tmp_path, make, options):
    assert_same_embeddings(save(tmp_path, make(), **options))


@pytest.mark.parametrize(
    ("name", "settings"),
    [
        ("bert", {"max_seq_length": 5, "do_lower_case": True}),
        ("roberta", {"max_seq_length": 5}),
        ("bert", {"max_seq_length": 9, "tokenizer_args": {"model_max_length": 5}}),
    ],
)
def test_embeddings_follow_the_settings_of_older_folders(tmp_path, name, settings):
    folder = save(tmp_path, bert("BertModel"), tokenizer={"chat_template": TEMPLATE})
    (folder / "sentence_bert_config.json").unlink()
    (folder / f"sentence_{name}_config.json").write_text(json.dumps(settings))
    assert_same_embeddings(folder)


HIDDEN_LAYER = {"text": {"method": "forward", "method_output_name": ["hidden_states", 1]}}


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ({"tokenizer": {"chat_template": TEMPLATE}}, "a chat template"),
        (
            {"transformer": {"processing_kwargs": {"text": {"add_special_tokens": False}}}},
            "the setting add_special_tokens",
        ),
        (
            {
                "transformer": {
                    "modality_config": HIDDEN_LAYER,
                    "module_output_name": "token_embeddings",
                }
            },
            "another output than the last hidden state",
        ),
    ],
    ids=["template", "tokenizer", "layer"],
)
def test_settings_that_would_change_the_embeddings_are_refused(tmp_path, options, cause):
    with pytest.raises(JobError, match=cause):
        open_model(save(tmp_path, llama(), **options), device="cpu", use={"pooling": True})
