"""Compare the time to encode and decode a vector with the time to copy it.

All codecs run in each repeat, on one thread. `clone()` allocates new memory, as `decode` must,
while
`copy_()` reuses memory. Above 32 MB, page faults dominate the cost of both `clone()` and `decode`.
To leave them out, set MALLOC_MMAP_THRESHOLD_=1073741824 and MALLOC_TRIM_THRESHOLD_=4294967296.

Sketches such as PowerSGD are not included, because they need several exchanges to encode.
"""

from __future__ import annotations

import importlib
import inspect
import itertools
import pkgutil
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial

import torch
from torch import Tensor

from benchmarks.common.report import Row, make_parser, print_table, ratio
from coterie.sync import codecs
from coterie.sync.codecs import Codec
from coterie.types import StepContext

SIZES = (1_000_000, 10_000_000)
VARIANTS: dict[str, tuple[tuple[int, ...], ...]] = {"Stochastic": ((16,), (8,), (4, 64))}


def kinds(above: type[object]) -> Iterator[type[Codec]]:
    """Yield Coterie's concrete codec classes below a base class."""
    for kind in above.__subclasses__():
        yield from kinds(kind)
        ours = kind.__module__.startswith(codecs.__name__)
        if ours and issubclass(kind, Codec) and not inspect.isabstract(kind):
            yield kind


def found() -> list[Codec]:
    """Instantiate every codec and its variants, sorted by decreasing packet size."""
    for module in pkgutil.iter_modules(codecs.__path__, f"{codecs.__name__}."):
        importlib.import_module(module.name)
    made = [kind(*given) for kind in kinds(Codec) for given in VARIANTS.get(kind.__name__, ((),))]
    return sorted(made, key=lambda codec: (-codec.packet_bytes(SIZES[-1]), repr(codec)))


def seconds(call: Callable[[], object], device: str) -> float:
    """Measure the CPU time of a call, or on a GPU its wall time until completion."""
    if device == "cpu":
        start = time.process_time()
        call()
        return time.process_time() - start
    torch.cuda.synchronize()
    start = time.perf_counter()
    call()
    torch.cuda.synchronize()
    return time.perf_counter() - start


def measure(values_N: Tensor, made: Sequence[Codec], num_repeats: int) -> dict[str, list[float]]:
    device, warm_N = values_N.device.type, torch.empty_like(values_N)
    ctx = StepContext(generator=torch.Generator(device).manual_seed(0))
    arms: dict[str, Callable[[], object]] = {
        "clone": values_N.clone,
        "copy_": lambda: warm_N.copy_(values_N),
    }
    for codec in made:
        packed = codec.encode(values_N, ctx)
        arms[f"{codec} encode"] = partial(codec.encode, values_N, ctx)
        arms[f"{codec} decode"] = partial(codec.decode, packed, values_N, ctx)
    times: dict[str, list[float]] = {name: [] for name in arms}
    for repeat in range(num_repeats + 2):
        for name, call in arms.items():
            taken_s = seconds(call, device)
            if repeat >= 2:  # the first two warm up
                times[name].append(taken_s)
    return times


def compare(values_N: Tensor, made: Sequence[Codec], num_repeats: int) -> Iterator[Row]:
    num, times = values_N.numel(), measure(values_N, made, num_repeats)
    for codec, repeat in itertools.product(made, range(num_repeats)):
        encode_s, decode_s = (times[f"{codec} {way}"][repeat] for way in ("encode", "decode"))
        yield {
            "codec": repr(codec),
            "bytes per value": codec.packet_bytes(num) / num,
            "encode, ms": 1e3 * encode_s,
            "decode, ms": 1e3 * decode_s,
            "both ÷ clone()": ratio(encode_s + decode_s, times["clone"][repeat]),
            "both ÷ copy_()": ratio(encode_s + decode_s, times["copy_"][repeat]),
        }


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--repeats", type=int, default=15)
    parser.add_argument("--sizes", type=int, nargs="+", default=SIZES, help="numbers of values")
    args = parser.parse_args()
    torch.set_num_threads(1)
    for device in ("cpu", "cuda") if torch.cuda.is_available() else ("cpu",):
        for num in args.sizes:
            values_N = torch.randn(num, generator=torch.Generator().manual_seed(0)).to(device)
            rows = compare(values_N, found(), args.repeats)
            print_table(f"{num:,} float32 values on {device}", rows, "codec")


if __name__ == "__main__":
    main()
