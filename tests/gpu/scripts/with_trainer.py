"""A Trainer script."""

import parts
import torch
import transformers


class Classifier(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = parts.make_model()

    def forward(self, inputs, labels):
        return {"loss": torch.nn.functional.cross_entropy(self.layers(inputs), labels)}


options = {"optim": "sgd", "learning_rate": 0.1, "per_device_train_batch_size": 12}
options |= {"num_train_epochs": 2, "report_to": "none", "save_strategy": "no"}
arguments = transformers.TrainingArguments("out", **options, fp16=parts.HAS_GPU)
rows = [{"inputs": inputs, "labels": label} for inputs, label in parts.DATA]
trainer = transformers.Trainer(Classifier(), arguments, train_dataset=rows)
trainer.train()
if trainer.is_world_process_zero():
    parts.save(trainer.model, trainer.model.layers[0].weight.device)
