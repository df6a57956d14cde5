"""`finetune` reads a dataset from a local stand-in for the Hub."""

import pytest

from coterie.config.job import load_job
from tests.support.llm.finetuning import base_model as base_model
from tests.support.llm.finetuning import finetune
from tests.support.llm.hub_datasets import NAME, OLD
from tests.support.llm.hub_datasets import hub as hub


@pytest.mark.slow
def test_the_job_pins_the_dataset_and_uses_its_validation_split():
    options = ["--columns=prompt=x,response=y", "--steps=1", "--agents=1"]
    summary, screen = finetune(*options, arguments=f"base {NAME}#en")
    assert summary["steps"] == 1
    assert " 10 for validation" in screen
    assert load_job("sales.yaml").task.validation == f"{NAME}@{OLD}#en/validation"
