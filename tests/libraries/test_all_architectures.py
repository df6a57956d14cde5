"""Every causal language model in transformers gives the right result, or is refused clearly.

`python -m tests.libraries.family_checks others` prints the counts for the manual.
"""

from __future__ import annotations

import pytest
from torch import nn
from torch.nn.utils import parametrizations

from coterie.llm.models.description import encoder_tensors
from coterie.llm.training.lora_targets import routers
from tests.libraries.architectures import CannotBuild, transformers
from tests.libraries.family_checks import COLUMNS, REFUSED, WORKS, Checks, other_names, save_model


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "expected"),
    [
        ("deepseek_v32", WORKS),  # Its indexer would choose among the keys of a packed row.
        ("doge", WORKS),  # Its mask depends on the tokens.
        ("llama4_text", WORKS),  # Its attention has chunks.
        ("deepseek_v4", WORKS),  # It has grouped linear layers.
        ("recurrent_gemma", WORKS),  # Its layers keep their state as attributes.
        ("phi4_multimodal", WORKS),  # Its text model contains the encoders.
        ("molmo2", REFUSED),  # It needs token types in training.
        ("diffusion_gemma", REFUSED),
    ],
)
def test_unusual_architectures_are_trained_or_refused(kind, expected, tmp_path):
    checks = Checks(save_model(f"type:{kind}", tmp_path / "base"), tmp_path)
    outcome = checks.run("fine_tuning", shows_traceback=True)
    assert outcome.kind == expected, outcome.reason


@pytest.mark.parametrize(
    ("kind", "column", "expected"),
    [
        ("reformer", "split_training", REFUSED),  # Its blocks cannot be traced.
        ("whisper", "generation", WORKS),  # It has another name for its context length.
    ],
)
def test_unusual_architectures_do_not_crash(kind, column, expected, tmp_path):
    outcome = Checks(save_model(f"type:{kind}", tmp_path / "base"), tmp_path).run(column)
    assert outcome.kind == expected, outcome.reason


def test_the_head_inside_a_wrapper_is_not_taken_for_an_encoder(tmp_path):
    folder = save_model("type:nemotron_h_omni", tmp_path)
    model = transformers.AutoModelForImageTextToText.from_pretrained(folder)
    assert model.language_model.lm_head.weight not in encoder_tensors(model)


def test_a_layer_with_weight_normalization_is_not_taken_for_a_router():
    layers = [parametrizations.weight_norm(nn.Conv1d(4, 4, 3)), nn.ModuleList([nn.Linear(4, 4)])]
    assert routers(nn.Sequential(*layers)) == []


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("name", other_names())
def test_no_architecture_crashes_or_differs(name, tmp_path):
    try:
        checks = Checks(save_model(name, tmp_path / "base"), tmp_path)
    except CannotBuild as error:
        pytest.skip(f"transformers cannot run a tiny one on text: {error}")
    outcomes = {column: checks.run(column, shows_traceback=True) for column in COLUMNS}
    assert {c: each for c, each in outcomes.items() if each.kind not in (WORKS, REFUSED)} == {}
