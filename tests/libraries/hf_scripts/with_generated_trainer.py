"""A script whose library generates a copy of TRL's SFTTrainer, which logs no metrics but tokens."""

import common
import speedups
import transformers
import trl
from common import OPTIONS, OUT
from datasets import Dataset


def compute_loss(self, model, inputs, num_items_in_batch=None):
    self._total_train_tokens += int(inputs["attention_mask"].sum())
    self._metrics["train"]["num_tokens"] = [self._total_train_tokens]
    return model(**inputs, num_items_in_batch=num_items_in_batch).loss


FastTrainer = speedups.generate(trl.SFTTrainer, OUT / "compiled_cache")
FastTrainer.compute_loss = compute_loss
model = transformers.AutoModelForCausalLM.from_pretrained(OPTIONS.pop("folder"))
trainer = FastTrainer(
    model=model,
    args=trl.SFTConfig(str(OUT), **common.ARGUMENTS | OPTIONS),
    train_dataset=Dataset.from_dict(common.make_texts(37, "prompt", "completion")),
)
speedups.fuse_loss(model, speedups.FusedLoss)
trainer.train()
trainer.save_model()
trainer.save_state()
