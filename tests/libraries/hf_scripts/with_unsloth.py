"""A script in the style of Unsloth's notebooks that knows nothing of Coterie."""

from unsloth import FastLanguageModel  # isort: skip

import common
import torch
from common import OPTIONS, OUT
from datasets import Dataset
from trl import SFTConfig, SFTTrainer

model, tokenizer = FastLanguageModel.from_pretrained(
    OPTIONS.pop("folder"), max_seq_length=16, dtype=torch.float32, load_in_4bit=False
)
model = FastLanguageModel.get_peft_model(model, r=2, use_gradient_checkpointing="unsloth")
trainer = SFTTrainer(
    model=model,
    processing_class=tokenizer,
    args=SFTConfig(str(OUT), **common.ARGUMENTS | OPTIONS),
    train_dataset=Dataset.from_dict(common.make_texts(37, "text")),
    callbacks=[common.Failures()],
)
trainer.train()
trainer.save_model()
trainer.save_state()
