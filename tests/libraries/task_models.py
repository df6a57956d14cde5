"""Tiny models for several tasks, most of which are saved as `base` in the working directory."""

import json
import string
from pathlib import Path

import torch
from PIL import Image

from tests.libraries.tiny_models import save_with_words, transformers

SIZES = {
    "hidden_size": 16,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "intermediate_size": 16,
}
SEQ2SEQ = {
    f"{a}coder_{b}": 2 for a in ("en", "de") for b in ("layers", "attention_heads", "ffn_dim")
}
TEXTS = [" ".join(f"w{3 + (n + k) % 29}" for k in range(1 + n * n // 4)) for n in range(24)]


def bert():
    config = transformers.BertConfig(vocab_size=32, initializer_range=0.5, **SIZES)
    save_with_words(transformers.BertForMaskedLM(config), Path("base"))


def t5():
    sizes = {"d_model": 16, "d_kv": 8, "d_ff": 16, "num_layers": 1, "num_heads": 2}
    config = transformers.T5Config(
        vocab_size=32, decoder_start_token_id=0, dropout_rate=0.0, **sizes
    )
    model = transformers.T5ForConditionalGeneration(config)
    model.lm_head.weight = torch.nn.Parameter(torch.randn(32, 16))  # untied, as in Flan-T5
    model.generation_config.max_new_tokens = 3
    save_with_words(model, Path("base"))


def yolos(box=(10, 15, 20, 30), width=40):
    config = transformers.YolosConfig(
        **SIZES, num_detection_tokens=3, id2label={0: "ant", 1: "cat"}
    )
    transformers.YolosForObjectDetection(config).save_pretrained("base")
    settings = {
        "image_processor_type": "YolosImageProcessor",
        "size": {"shortest_edge": 32, "longest_edge": 64},
    }
    Path("base/preprocessor_config.json").write_text(json.dumps(settings))
    Path("coco/annotations").mkdir(parents=True)
    for split, category in (("train2017", 7), ("val2017", 0)):
        Path("coco", split).mkdir()
        for n in range(4):
            Image.new("RGB", (40, 60 + n), (category, 50 * n, 0)).save(f"coco/{split}/{n}.png")
        coco = {
            "images": [{"id": n, "file_name": f"{n}.png", "width": width} for n in range(4)],
            "categories": [{"id": category, "name": "犬"}, {"id": 3, "name": "unused"}],
            "annotations": [
                {"image_id": n, "category_id": category, "bbox": box} for n in (1, 2, 3)
            ],
        }
        Path(f"coco/annotations/instances_{split}.json").write_text(json.dumps(coco))


def whisper_parts():
    special = [
        f"<|{n}|>" for n in ("endoftext", "startoftranscript", "startofprev", "notimestamps")
    ]
    vocabulary = {token: n for n, token in enumerate([*string.ascii_lowercase, *special])}
    ids = {f"{n}_token_id": 26 for n in ("pad", "bos", "eos")} | {"decoder_start_token_id": 27}
    sizes = {"vocab_size": 31, "d_model": 16, "max_target_positions": 12, "init_std": 1.0}
    model = transformers.WhisperForConditionalGeneration(
        transformers.WhisperConfig(**SEQ2SEQ, **sizes, **ids, begin_suppress_tokens=None)
    )
    model.generation_config = transformers.GenerationConfig(
        **ids, no_timestamps_token_id=29, max_new_tokens=8, suppress_tokens=[27, 28, 29]
    )
    tokenizer = transformers.WhisperTokenizer(vocabulary, [], extra_special_tokens=special)
    return model, tokenizer, transformers.WhisperFeatureExtractor()
