"""An Accelerate script."""

import parts
import torch
from accelerate import Accelerator
from torch.utils.data import DataLoader

accelerator, model = (
    Accelerator(mixed_precision="bf16" if parts.HAS_GPU else "no"),
    parts.make_model(),
)
optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.5)
model, optimizer, loader = accelerator.prepare(model, optimizer, DataLoader(parts.DATA, 12))
for _ in range(2):
    for inputs, labels in loader:
        optimizer.zero_grad()
        accelerator.backward(torch.nn.functional.cross_entropy(model(inputs), labels))
        optimizer.step()
if accelerator.is_main_process:
    parts.save(model, model[0].weight.device)
