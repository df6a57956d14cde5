"""Ways in which scripts change gradients during or after the backward pass."""

from functools import partial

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


def hook_module(model):
    model[-1].register_full_backward_hook(lambda _, inputs, __: (inputs[0].clamp(-0.004, 0.004),))
    return model


def hook_activation(model):
    """Register a hook within the forward pass, where the model's tables do not show it."""
    forward = model[0].forward

    def hooked(inputs):
        if (outputs := forward(inputs)).requires_grad:
            outputs.register_hook(partial(torch.clamp, min=-0.004, max=0.004))
        return outputs

    model[0].forward = hooked
    return model


HOOKS = hook_module, hook_activation
