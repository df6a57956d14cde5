"""Keeps the examples of a packed row apart, and checks that a model allows this."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from coterie.errors import JobError, quoted
from coterie.llm.models.description import text_model, wrappers_of
from coterie.llm.training.fused_attention import PLAIN, attend_by_example, make_mask
from coterie.llm.training.token_tree import TokenTree
from coterie.machine.compute.host_copies import to_device
from coterie.machine.compute.precision import FLOAT16_REMEDY, MIN_WARNED_VALUES
from coterie.machine.compute.torch_device import is_out_of_memory
from coterie.machine.dependencies.torch_modules import device_of

# The names of attention implementations in transformers.
PACKED = "coterie_packed"
FUSED = "coterie_fused"
PROBED = "coterie_probed"
PROBE_LENGTHS = (3, 4)
MAX_LEAK = 1e-7  # of a gradient's largest value
MAX_LOGIT = 100.0  # in the direction of a probe's gradient
GRADIENT_SCALES = (1.0, 2.0**-6, 2.0**-12)  # The largest one that does not overflow is used.
# These are fractions of the largest logit.
TOLERANCES = {torch.float32: 1e-3, torch.bfloat16: 0.1, torch.float16: 0.02}
TREE_TOLERANCE = 1e-5  # Wrong positions change the logits of a new model only slightly.
UNPACKED = (
    "Each example takes a forward pass of its own, because packing would change this model's "
    "results. Short examples therefore train slowly. Models with standard attention, such as Llama "
    "and Qwen3, train faster on them."
)


def is_packed(model: nn.Module) -> bool:
    """Return whether a model accepts rows with several examples."""
    return _implementation(model) == PACKED


def unpacked_warning(can_pack: bool, num_weights: int) -> str:
    """Return a warning if a model cannot pack examples and is large enough for that to matter."""
    return "" if can_pack or num_weights < MIN_WARNED_VALUES else UNPACKED


def is_fused(model: nn.Module) -> bool:
    """Return whether a model's attention chooses among the fused kernels, packed or not."""
    return _implementation(model) in (PACKED, FUSED)


def has_eager_attention(model: nn.Module) -> bool:
    """Return whether a model computes attention with its own code, instead of a fused kernel."""
    return _implementation(model) == "eager"


def row_arguments(tokens_T: Tensor, lengths: Sequence[int]) -> dict[str, Any]:
    """Return the arguments of a model's forward pass on a row of examples."""
    tokens = tokens_T[None]
    # With a mask of ones, the model builds at most a causal mask with its own sliding window.
    arguments = {"input_ids": tokens, "attention_mask": torch.ones_like(tokens), "use_cache": False}
    if len(lengths) == 1:
        return arguments
    positions = torch.cat([torch.arange(length) for length in lengths])
    return {
        **arguments,
        "position_ids": to_device(positions, tokens.device)[None],
        "example_lengths": lengths,
    }


def enable_packing(model: Any) -> None:
    """Let a model accept packed rows, if that gives the results of separate examples.

    It does not for models with recurrent or convolutional layers, with their own attention, or with
    an indexer that chooses among the keys of the whole row.
    """
    text: Any = text_model(model)
    if _implementation(model) != PLAIN or not text.is_backend_compatible():
        return
    first, second = PROBE_LENGTHS
    tokens_T = probe_tokens(model)
    with torch.no_grad():
        alone = model(**row_arguments(tokens_T[first:], [second])).logits[0].float()
    _use_probed_attention(model)

    def is_same(logits: Tensor) -> bool:
        return bool((logits - alone).abs().max() <= TOLERANCES[model.dtype] * alone.abs().max())

    try:
        logits, influence_T = _trace(model, tokens_T, PROBE_LENGTHS, -1)
        is_apart = influence_T[:first].max() < MAX_LEAK * influence_T.max()
        can_pack = bool(is_apart) and is_same(logits[first:])
        can_fuse = can_pack or is_same(_trace(model, tokens_T[first:], [second], -1)[0])
    except (TypeError, ValueError, RuntimeError) as error:
        if is_out_of_memory(error):
            raise
        can_pack = can_fuse = False
    if can_fuse:
        use_fused_attention(model, can_pack)
    else:
        _set_implementation(model, PLAIN)


@torch.no_grad()
def can_share_prefixes(model: Any) -> bool:
    """Return whether a model in float32 gives a `TokenTree` the results of separate examples.

    Unlike packing, this also needs a model that takes its positions from `position_ids` alone.
    """
    if not is_packed(model):
        return False
    tokens_T = probe_tokens(model)
    num_shared = PROBE_LENGTHS[0]
    expected = model(**row_arguments(tokens_T, [len(tokens_T)])).logits[0, num_shared:]
    row = torch.cat([tokens_T.repeat(2), tokens_T[num_shared:]])
    positions_T = torch.cat(
        [torch.arange(2 * len(tokens_T)), torch.arange(num_shared, len(tokens_T))]
    )
    tree = TokenTree(positions_T, row.device)
    arguments = {"position_ids": tree.positions_T[None], "token_tree": tree}
    try:
        logits = model(**row_arguments(row, [len(row)]), **arguments).logits[0, -len(expected) :]
    except TypeError, ValueError, RuntimeError, IndexError:
        return False
    return bool((logits - expected).abs().max() <= TREE_TOLERANCE * expected.abs().max())


def use_fused_attention(model: Any, packs: bool) -> None:
    """Make a model attend within each example of a row, without testing the result."""
    import transformers

    name = PACKED if packs else FUSED
    transformers.AttentionInterface.register(name, attend_by_example)
    transformers.AttentionMaskInterface.register(name, make_mask)
    _set_implementation(model, name)


def check_causal(model: nn.Module, name: str) -> None:
    """Raise JobError if a model cannot be trained on text, or sees the tokens that it predicts."""
    tokens_T = probe_tokens(model)
    try:
        with _training(wrappers_of(model)):  # Some ask for further inputs only in training.
            _, influence_T = _trace(model, tokens_T, [len(tokens_T)], 1)
    except Exception as error:  # raised by the model's code
        if is_out_of_memory(error) or isinstance(error, torch.AcceleratorError):
            raise
        raise JobError(
            f"{name} cannot be trained on text alone, because a trial on {len(tokens_T)} tokens "
            f"fails ({quoted(error):.200}). Choose another causal language model."
        ) from error
    if influence_T.isnan().any():
        raise JobError(
            f"{name} cannot be trained, because its gradients are not finite in a trial on "
            f"{len(tokens_T)} tokens. Check that its weights are finite. {FLOAT16_REMEDY}"
        )
    if influence_T[2:].max() > MAX_LEAK * influence_T.max():
        raise JobError(
            f"{name} reads later tokens, so it is not a causal language model. Choose a model that "
            "generates text, such as HuggingFaceTB/SmolLM2-135M-Instruct."
        )


def _use_probed_attention(model: Any) -> None:
    """Attend by example, and raise ValueError if the model chooses among the keys.

    It does so with its own mask, or with more than one value per token among the options. Such a
    choice keeps all keys of the short probe, so the logits would not show it.
    """
    import transformers

    masks = transformers.AttentionMaskInterface
    made: list[Tensor | None] = [None]

    def record_mask(*arguments: Any, **options: Any) -> Tensor | None:
        made.append(masks()[PLAIN](*arguments, **options))
        return made[-1]

    def attend(*arguments: Any, **options: Any) -> tuple[Tensor, None]:
        mask = arguments[4] if len(arguments) > 4 else options.get("attention_mask")
        tensors = (each for each in options.values() if torch.is_tensor(each) and each is not mask)
        has_indices = any(each.numel() > sum(PROBE_LENGTHS) for each in tensors)
        if has_indices or not any(mask is each for each in made):
            raise ValueError("The model chooses the keys that each token attends to.")
        return attend_by_example(*arguments, **options)

    transformers.AttentionInterface.register(PROBED, attend)
    masks.register(PROBED, record_mask)
    _set_implementation(model, PROBED)


@contextmanager
def _training(modules: Sequence[nn.Module]) -> Iterator[None]:
    """Put these modules into training mode, but not their children, which may use dropout."""
    before = {module: module.training for module in modules}
    for module in modules:
        module.training = True
    try:
        yield
    finally:
        for module, was_training in before.items():
            module.training = was_training


def _implementation(model: nn.Module) -> object:
    # transformers has no public getter. "eager" is safe: it is never packed, and needs most memory.
    return getattr(text_model(model).config, "_attn_implementation", "eager")


def _set_implementation(model: nn.Module, name: str) -> None:
    """Change the attention of the text model only, because an encoder may support no other."""
    text: Any = text_model(model)
    text.set_attn_implementation({"": name})


def probe_tokens(model: Any) -> Tensor:
    """Return tokens from the middle of the vocabulary, because special ones are at its ends."""
    num_tokens = len(model.get_input_embeddings().weight)
    tokens_T = torch.linspace(0.3, 0.7, sum(PROBE_LENGTHS)) * num_tokens
    return tokens_T.long().to(device_of(model))


def _trace(
    model: Any, tokens_T: Tensor, lengths: Sequence[int], position: int
) -> tuple[Tensor, Tensor]:
    """Return a row's logits, and each token's influence on those at one position, or else NaN."""
    embedded: list[Tensor] = []

    def watch(module: nn.Module, inputs: object, output: Tensor) -> Tensor:
        embedded.append(output.detach().requires_grad_())
        return embedded[-1].clone()  # some models scale their embeddings in place

    with model.get_input_embeddings().register_forward_hook(watch), torch.enable_grad():
        logits = model(**row_arguments(tokens_T, lengths)).logits[0].float()
        chosen = logits[position]
        # Some models forbid tokens with the lowest logit that their type has.
        direction = nn.functional.normalize(chosen.detach().clamp(-MAX_LOGIT, MAX_LOGIT), dim=0)
        for scale in GRADIENT_SCALES:
            (gradient,) = torch.autograd.grad(
                chosen, embedded[0], scale * direction, retain_graph=True
            )
            if gradient.isfinite().all():
                break
    _detach_states(model)
    influence_T = gradient.reshape(len(tokens_T), -1).abs().amax(dim=1).float()
    return logits.detach(), influence_T.masked_fill(influence_T.isinf(), torch.nan)


def _detach_states(model: nn.Module) -> None:
    """Detach the states that layers keep as attributes, because a graph cannot be copied."""
    for module in model.modules():
        for name, value in [*vars(module).items()]:
            if isinstance(value, Tensor) and value.grad_fn is not None:
                setattr(module, name, value.detach())
