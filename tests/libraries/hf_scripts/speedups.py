"""Patches Trainer and its models in the ways of Liger and Unsloth, but without their kernels."""

import functools
import importlib
import inspect
import pkgutil
import sys
import textwrap
import types

import torch
import transformers
from torch.autograd.graph import saved_tensors_hooks
from torch.nn.functional import cross_entropy, pad
from transformers.modeling_outputs import CausalLMOutputWithPast

IGNORED = -100
CHUNK_ROWS = 5


def recompile(path):
    """Replace a method with a copy that is compiled from its source, which drops its wrappers."""
    owner, _, name = path.rpartition(".")
    owner = pkgutil.resolve_name(owner)
    function = inspect.unwrap(getattr(owner, name))
    scope = {}
    exec(textwrap.dedent(inspect.getsource(function)), function.__globals__, scope)
    setattr(owner, name, scope[name])


def generate(trainer_class, folder):
    """Return a class that does not derive from a trainer, but is a copy of it in a new module."""
    module = sys.modules[trainer_class.__module__]
    name = f"Fast{trainer_class.__name__}"
    source = inspect.getsource(trainer_class).replace(trainer_class.__name__, name, 1)
    imports = f"import {module.__name__} as original\n"
    imports += "globals().update({k: v for k, v in vars(original).items() if k[:2] != '__'})\n"
    folder.mkdir(parents=True, exist_ok=True)
    (folder / f"{name}.py").write_text(imports + source, "utf-8")
    sys.path.append(str(folder))
    importlib.invalidate_caches()
    return getattr(importlib.import_module(name), name)


class FusedLoss(torch.autograd.Function):
    """Computes its gradients in the forward pass, and scales them in place in the backward pass."""

    @staticmethod
    def forward(context, hidden, weight, targets, divisor):
        def chunk_loss(rows, weight, targets):
            return cross_entropy(rows @ weight.T, targets, reduction="sum") / divisor

        compute = torch.func.grad_and_value(chunk_loss, (0, 1))
        chunks = zip(hidden.split(CHUNK_ROWS), targets.split(CHUNK_ROWS), strict=True)
        gradients, losses = zip(*(compute(rows, weight, own) for rows, own in chunks), strict=True)
        of_rows, of_weight = zip(*gradients, strict=True)
        context.save_for_backward(torch.cat(of_rows), sum(of_weight))
        return sum(losses)

    @staticmethod
    def backward(context, scale):
        return *(each.mul_(scale) for each in context.saved_tensors), None, None


class EagerLoss(torch.autograd.Function):
    """Adds the output layer's gradient to `.grad` in the forward pass, which saves a copy of it."""

    @staticmethod
    def forward(context, hidden, weight, targets, divisor):
        rows = hidden.detach().requires_grad_()
        with torch.enable_grad():
            loss = cross_entropy(rows @ weight.T, targets, reduction="sum") / divisor
        torch.autograd.backward(loss)
        context.save_for_backward(rows.grad)
        return loss.detach()

    @staticmethod
    def backward(context, scale):
        return context.saved_tensors[0] * scale, None, None, None


def fuse_loss(model, function):
    """Give a causal model a `forward` that returns no logits while it trains."""
    plain = model.forward

    def forward(self, input_ids, attention_mask=None, labels=None, **options):
        if not self.training:
            return plain(input_ids, attention_mask, labels=labels, **options)
        hidden = self.model(input_ids, attention_mask).last_hidden_state.flatten(0, 1)
        targets = pad(labels, (0, 1), value=IGNORED)[:, 1:].flatten()
        divisor = options.get("num_items_in_batch") or (targets != IGNORED).sum()
        loss = function.apply(hidden, self.lm_head.weight, targets, divisor)
        return CausalLMOutputWithPast(loss=loss)

    model.forward = types.MethodType(forward, model)


def weigh_by_step_tokens():
    """Weigh a model's own mean by a count that `get_batch_samples` leaves on the trainer."""
    get_samples = transformers.Trainer.get_batch_samples

    def count(batch):
        return int((batch["labels"][:, 1:] != IGNORED).sum())

    def get_batch_samples(self, *args):
        batches, _ = get_samples(self, *args)
        self.mean_tokens = sum(map(count, batches)) / max(1, len(batches))
        return batches, None

    def compute_loss(self, model, inputs, num_items_in_batch=None):
        return model(**inputs).loss * (count(inputs) / self.mean_tokens)

    transformers.Trainer.get_batch_samples = get_batch_samples
    transformers.Trainer.compute_loss = compute_loss


def offload_activations():
    """Keep the tensors of each training step in a store that gives each of them back once."""
    step = transformers.Trainer.training_step

    @functools.wraps(step)
    def training_step(*args):
        with saved_tensors_hooks(lambda each: [each.detach().clone()], list.pop):
            return step(*args)

    transformers.Trainer.training_step = training_step


def split_batches():
    """Run each micro-batch as two passes, whose losses add up because they have one divisor."""
    step = transformers.Trainer.training_step

    def training_step(self, model, inputs, num_items_in_batch):
        halves = zip(*(each.chunk(2) for each in inputs.values()), strict=True)
        batches = (dict(zip(inputs, half, strict=True)) for half in halves)
        return sum(step(self, model, batch, num_items_in_batch) for batch in batches)

    transformers.Trainer.training_step = training_step


def regroup_batches():
    """Give each sample a micro-batch of its own."""
    get_samples = transformers.Trainer.get_batch_samples

    def get_batch_samples(self, *args):
        batches, num_items = get_samples(self, *args)
        rows = ((batch, at) for batch in batches for at in range(len(batch["labels"])))
        return [{key: each[[at]] for key, each in batch.items()} for batch, at in rows], num_items

    transformers.Trainer.get_batch_samples = get_batch_samples
