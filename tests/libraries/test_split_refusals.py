"""What a server refuses to do with a split model, before any agent starts."""

import numpy as np
import pytest

from coterie.errors import JobError
from coterie.serving.loading.source import Source
from coterie.serving.stages.generation_service import GenerationService
from coterie.serving.stages.outline import Outline
from tests.libraries.tiny_models import bert, transformers
from tests.support.llm.split_generation import saved
from tests.support.refusals import refusal

peft = pytest.importorskip("peft")


def service(folder, **use):
    return GenerationService(Source.find(folder), "best", use, max_running=1)


def test_logits(tmp_path):
    with pytest.raises(JobError, match=refusal("serve-split/logits")):
        service(saved(tmp_path)).model.predict({"input_ids": np.array([[1, 2]])})


def test_settings_of_other_kinds_of_models(tmp_path):
    with pytest.raises(JobError, match=refusal("serve-split/use")):
        service(saved(tmp_path), classes=["a", "b"])


def test_an_adapter_folder(tmp_path):
    base = transformers.AutoModelForCausalLM.from_pretrained(saved(tmp_path / "base"))
    peft.get_peft_model(base, peft.LoraConfig(task_type="CAUSAL_LM")).save_pretrained(
        tmp_path / "lora"
    )
    with pytest.raises(JobError, match=refusal("serve-split/adapter")):
        service(tmp_path / "lora")


def test_a_classifier_of_texts(tmp_path):
    def build():
        model = bert("BertForSequenceClassification")
        # BERT reads the values of its mask, which the meta device does not have.
        model.forward = lambda input_ids, attention_mask: input_ids * attention_mask * 1.0
        return model

    build().save_pretrained(saved(tmp_path))
    with pytest.raises(JobError, match=refusal("serve-split/inputs")):
        Outline.open(Source.find(tmp_path), build)
