"""A script for TRL's DPOTrainer that knows nothing of Coterie."""

import common
from common import OPTIONS, OUT
from datasets import Dataset
from peft import LoraConfig
from transformers import set_seed
from trl import DPOConfig, DPOTrainer

set_seed(0)  # Older versions of TRL create the adapter before they set the seed.
folder, lora = OPTIONS.pop("folder"), OPTIONS.pop("lora", False)
trainer = DPOTrainer(
    model=folder,
    args=DPOConfig(str(OUT), **common.ARGUMENTS | OPTIONS),
    train_dataset=Dataset.from_dict(common.make_texts(37, "prompt", "chosen", "rejected")),
    eval_dataset=Dataset.from_dict(common.make_texts(5, "prompt", "chosen", "rejected")),
    peft_config=LoraConfig(r=2, target_modules="all-linear") if lora else None,
    callbacks=[common.Failures()],
)
trainer.train()
trainer.save_model()
trainer.save_state()
