"""With --no-share-data, a joined machine can still read the checkpoints of Trainer."""

import atexit
import os
from pathlib import Path

import pytest
import torch

from coterie.errors import TrainingError
from coterie.scripts.files.saved_state import mark_saved_state
from tests.support.llm.chats import byte_tokenizer, transformers
from tests.support.two_folders import TwoFolders


@pytest.mark.slow
def test_a_checkpoint_of_trainer_can_be_read_but_not_a_file_beside_it(tmp_path, monkeypatch):
    monkeypatch.setattr(atexit, "register", lambda function: None)
    run = TwoFolders(tmp_path)
    run.hub.shares_data = False
    config = transformers.GPT2Config(vocab_size=8, n_embd=4, n_layer=1, n_head=1)
    samples = [{"input_ids": torch.arange(4), "labels": torch.arange(4)}] * 2
    with run.rank("desk"), mark_saved_state(run.watchers["desk"]):
        arguments = transformers.TrainingArguments("out", max_steps=1, use_cpu=True, report_to=[])
        model = transformers.GPT2LMHeadModel(config)
        transformers.Trainer(model, arguments, train_dataset=samples).train()
        byte_tokenizer().save_pretrained("out/checkpoint-1")
        Path("out/errors.csv").write_text("Record-4711")
    run.barrier()
    with run.rank("laptop"):
        transformers.AutoModelForCausalLM.from_pretrained("out/checkpoint-1")
        transformers.AutoTokenizer.from_pretrained("out/checkpoint-1")
        assert all(path.read_bytes() for path in Path("out/checkpoint-1").iterdir())
        with pytest.raises(TrainingError, match="--no-share-data"):
            Path("out/errors.csv").read_text()
    assert {"optimizer.pt", "scheduler.pt"} < {*os.listdir(run.laptop / "out/checkpoint-1")}
