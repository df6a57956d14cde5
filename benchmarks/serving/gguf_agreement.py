"""Compares the tokens and the predictions of Coterie and llama.cpp on the same GGUF files.

It needs llama-cpp-python. llama.cpp rounds its activations, and Coterie's plain forward pass does
not, so the two never agree exactly.
"""

from __future__ import annotations

import importlib
from pathlib import Path

import torch
import torch.nn.functional as F

from benchmarks.common.report import make_parser
from coterie.serving.loading.load import load_trained
from coterie.serving.loading.load_engine import find_tokenizer
from coterie.serving.loading.source import Source


def compare(path: str, text: str, num_tokens: int) -> str:
    """Return one line of results for a file."""
    ours = load_trained(Source.find(path), device="cpu")
    threads = dict.fromkeys(("n_threads", "n_threads_batch"), torch.get_num_threads())
    peer = importlib.import_module("llama_cpp").Llama(
        path, n_ctx=num_tokens, logits_all=True, verbose=False, **threads
    )
    tokens = find_tokenizer(ours).encode(text)
    is_same = tokens == peer.tokenize(text.encode(), special=True)
    peer.eval(tokens := tokens[:num_tokens])
    with torch.inference_mode():
        own_TV = ours.module.float()(torch.tensor([tokens])).logits[0].log_softmax(1)
    peer_TV = torch.from_numpy(peer.scores[: len(tokens)]).log_softmax(1)
    divergence = F.kl_div(own_TV, peer_TV, reduction="batchmean", log_target=True)
    own, other = (F.nll_loss(x[:-1], torch.tensor(tokens[1:])).exp() for x in (own_TV, peer_TV))
    return (
        f"{Path(path).name}: {'the same' if is_same else 'DIFFERENT'} tokens, KL divergence "
        f"{divergence:.1e}, perplexity {own:.2f} against {other:.2f} in llama.cpp"
    )


def main() -> None:
    """Compare each file on the command line."""
    parser = make_parser(__doc__)
    parser.add_argument("files", nargs="+")
    parser.add_argument("--text", type=Path, default=Path(__file__).parents[2] / "LICENSE")
    parser.add_argument("--tokens", type=int, default=256)
    args = parser.parse_args()
    for path in args.files:
        print(compare(path, args.text.read_text("utf-8"), args.tokens), flush=True)


if __name__ == "__main__":
    main()
