"""A loop with `coterie.join()`, which uses float16 and a GradScaler on a GPU."""

import parts
import torch
from torch.utils.data import DataLoader

import coterie

me, model = coterie.join(), parts.make_model()
optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.5)
model, optimizer, loader = me.prepare(model, optimizer, DataLoader(parts.DATA, 12))
scaler = torch.amp.GradScaler(me.device, init_scale=1024.0, enabled=parts.HAS_GPU)
for _ in me.epochs(2):
    for inputs, labels in loader:
        optimizer.zero_grad()
        with torch.autocast(me.device, torch.float16, enabled=parts.HAS_GPU):
            loss = torch.nn.functional.cross_entropy(model(inputs), labels)
        scaler.scale(loss).backward()
        scaler.step(optimizer)
        scaler.update()
if me.is_first:
    parts.save(model, me.device)
