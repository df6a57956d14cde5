"""Writes a BERT without layers for a folder of texts. The device charges for its positions."""

from __future__ import annotations

import re
import sys
from collections import Counter
from pathlib import Path

from transformers import BertConfig, BertModel

from benchmarks.pace.shapes import MAX_TOKENS

SPECIAL_TOKENS = ("[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]")


def write_encoder(folder: Path) -> None:
    words = Counter(re.findall(r"\w+|\S", (folder / "train.csv").read_text().lower()))
    vocabulary = [*SPECIAL_TOKENS, *(word for word, _ in words.most_common(4000))]
    config = BertConfig(
        vocab_size=len(vocabulary),
        hidden_size=8,
        num_hidden_layers=0,
        num_attention_heads=1,
        max_position_embeddings=MAX_TOKENS,
    )
    BertModel(config).save_pretrained(folder / "encoder")
    (folder / "encoder/vocab.txt").write_text("\n".join(vocabulary))


if __name__ == "__main__":
    write_encoder(Path(sys.argv[1]))
