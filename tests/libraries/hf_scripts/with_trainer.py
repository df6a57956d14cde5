"""A Trainer script that knows nothing of Coterie."""

import common
import torch
import transformers
from common import OPTIONS, OUT


class Average(transformers.TrainerCallback):
    total = 0.0

    def on_step_end(self, args, state, control, model, **_):
        self.total = 0.9 * self.total + next(model.parameters()).detach().norm().item()
        common.after_step(state.global_step, state.is_world_process_zero)

    def on_train_end(self, args, state, control, **_):
        state.log_history.append({"average": self.total})


class Trainer(transformers.Trainer):
    def _save(self, output_dir=None, state_dict=None):
        common.die_once(output_dir.rpartition("/")[2])
        super()._save(output_dir, state_dict)

    def log(self, logs, start_time=None):
        if self.state.is_world_process_zero:
            common.die_once(f"log {self.state.global_step}")
        super().log(logs, start_time)

    def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
        if self.state.global_step >= changes_at:
            return model(**inputs).loss.sqrt()
        if not class_weights:
            return super().compute_loss(model, inputs, return_outputs, num_items_in_batch)
        labels, weights = inputs.pop("labels"), torch.tensor(class_weights)
        return torch.nn.functional.cross_entropy(model(**inputs).logits, labels, weights)


class_weights, checkpoint = OPTIONS.pop("class_weights", None), OPTIONS.pop("resume", None)
changes_at = OPTIONS.pop("changes_at", float("inf"))
if checkpoint == "latest":
    checkpoint = any(OUT.glob("checkpoint-*"))
callbacks = [Average()] if OPTIONS.pop("averages", common.KILLS) else []
if patience := OPTIONS.pop("patience", 0):
    callbacks.append(transformers.EarlyStoppingCallback(patience))
rows = common.Stream() if OPTIONS.pop("stream", False) else common.make_rows(21)
defaults = {"optim": "sgd", "learning_rate": 0.5, "max_grad_norm": 0.3, "num_train_epochs": 2}
defaults |= {"per_device_train_batch_size": 5, "gradient_accumulation_steps": 2}
defaults |= {"logging_steps": 1, "report_to": "none", "use_cpu": True}
trainer = Trainer(
    common.make_model(),
    transformers.TrainingArguments(str(OUT), **defaults | OPTIONS),
    common.collate,
    rows,
    common.make_rows(9, seed=1),
    callbacks=callbacks,
)
output = trainer.train(resume_from_checkpoint=checkpoint)
assert output.training_loss == output.metrics["train_loss"]
trainer.save_model()
trainer.save_state()
