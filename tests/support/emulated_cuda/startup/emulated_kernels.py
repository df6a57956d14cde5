"""The kernels of CUDA that the CPU lacks, written with other operators."""

from itertools import pairwise

import torch


def lstm_cell(inputs, hidden, cell, input_bias=None, hidden_bias=None):
    bias = 0 if input_bias is None else input_bias + hidden_bias
    i, f, g, o = (inputs + hidden + bias).chunk(4, 1)
    cell = f.sigmoid() * cell + i.sigmoid() * g.tanh()
    return o.sigmoid() * cell.tanh(), cell, cell.detach()


def histc(values, bins=100, min=0, max=0):
    """CUDA also counts integers, which the experts of transformers rely on."""
    counts = values.new_empty(bins, dtype=torch.float32)
    return torch.histc(values.float(), bins, min, max, out=counts).to(values.dtype)


def _rms_norm_backward(gradient, inputs, shape, rstd, weight, is_needed):
    inner = tuple(range(-len(shape), 0))
    normalized = inputs.float() * rstd
    scaled = gradient.float() if weight is None else gradient.float() * weight
    of_inputs = rstd * (scaled - normalized * (scaled * normalized).mean(inner, keepdim=True))
    of_weight = (gradient * normalized).reshape(-1, *shape).sum(0).to(inputs.dtype)
    return of_inputs.to(inputs.dtype) if is_needed[0] else None, of_weight if is_needed[1] else None


def _widened_product(left, right, out_dtype, *, out=None):
    assert left.dtype == right.dtype, "The factors of a product must have one type."
    return torch.mm(left.to(out_dtype), right.to(out_dtype), out=out)


def _widened_sum(term, left, right, out_dtype, **options):
    assert left.dtype == right.dtype, "The factors of a product must have one type."
    return torch.addmm(term.to(out_dtype), left.to(out_dtype), right.to(out_dtype), **options)


def _examples(starts, *tensors):
    """Yield each example's part of tensors (tokens, heads, size) as (1, heads, tokens, size)."""
    assert starts.dtype == torch.int32, "The starts of examples must have the type int32."
    for start, stop in pairwise(starts.tolist()):
        yield [each[start:stop].transpose(0, 1)[None].float() for each in tensors]


def _joined(parts, dtype):
    return torch.cat([part[0].transpose(0, 1) for part in parts]).to(dtype)


def _check_options(starts, key_starts, max_tokens, is_causal, options):
    window = (options.get("window_size_left"), options.get("window_size_right"))
    assert window in ((None, None), (-1, 0 if is_causal else -1)), "Windows are not emulated."
    assert torch.equal(starts, key_starts), "Only self-attention is emulated."
    assert max_tokens >= starts.diff().max(), "A card would skip the end of the longest example."


def _packed_attention(q, k, v, starts, key_starts, max_q, max_k, p, is_causal, debugs, **options):
    _check_options(starts, key_starts, min(max_q, max_k), is_causal, options)
    kernel = torch.ops.aten._scaled_dot_product_flash_attention_for_cpu
    outputs, sums = zip(
        *(
            kernel(*inputs, p, is_causal, scale=options.get("scale"))
            for inputs in _examples(starts, q, k, v)
        ),
        strict=True,
    )
    unused = [torch.zeros(2, dtype=torch.uint64), torch.zeros(()), q.new_empty(0)]
    return _joined(outputs, q.dtype), torch.cat(sums, dim=2)[0], *unused


def _packed_attention_backward(*arguments, scale=None, **options):
    gradient, q, k, v, output, sums, starts, _, _, _, p, is_causal, _, _ = arguments
    kernel = torch.ops.aten._scaled_dot_product_flash_attention_for_cpu_backward
    gradients = [
        kernel(*inputs, p, is_causal, scale=scale)
        for inputs in _examples(starts, gradient, q, k, v, output, sums.T)
    ]
    return tuple(_joined(parts, q.dtype) for parts in zip(*gradients, strict=True))


# device.cpp calls these with CPU tensors, and counts each as one launch.
ON_HOST = {
    "mm.dtype": _widened_product,
    "mm.dtype_out": _widened_product,
    "addmm.dtype": _widened_sum,
    "addmm.dtype_out": _widened_sum,
    "_fused_rms_norm_backward": _rms_norm_backward,
    "_flash_attention_forward": _packed_attention,
    "_flash_attention_backward": _packed_attention_backward,
}
