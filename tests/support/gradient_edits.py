"""Ways in which scripts change gradients after the backward pass."""

import torch


def clip(model):
    torch.nn.utils.clip_grad_norm_(model.parameters(), 0.1)


def clamp_data(model):
    for parameter in model.parameters():
        parameter.grad.data.clamp_(-0.02, 0.02)


def replace(model):
    for parameter in model.parameters():
        parameter.grad = parameter.grad.tanh()


def penalize(model):
    for parameter in model.parameters():
        parameter.grad.add_(0.1 * parameter.data)


EDITS = clamp_data, replace, penalize
