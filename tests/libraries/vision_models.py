"""Tiny vision-language models with their processors, in the file layout of the real ones."""

from __future__ import annotations

import io
import json
from pathlib import Path

import numpy as np
from PIL import Image

from tests.libraries.families import make_tokenizer, save_family, transformers

FIRST_MEDIA_TOKEN = 280
QWEN = {
    "tokens": {
        "image_token": "<|image_pad|>",
        "video_token": "<|video_pad|>",
        "vision_start_token": "<|vision_start|>",
        "vision_end_token": "<|vision_end|>",
    },
    "placeholder": "<|vision_start|><|image_pad|><|vision_end|>",
    "processor": {"processor_class": "Qwen3VLProcessor"},
    "images": {
        "image_processor_type": "Qwen2VLImageProcessorFast",
        "patch_size": 4,
        "size": {"shortest_edge": 64, "longest_edge": 1024},
    },
}
GEMMA4 = {
    "tokens": {
        "image_token": "<|image|>",
        "video_token": "<|video|>",
        "boi_token": "<|image>",
        "eoi_token": "<image|>",
        "audio_token": "<|audio|>",
        "boa_token": "<|audio>",
        "eoa_token": "<audio|>",
    },
    "placeholder": "<|image|>",
    "processor": {"processor_class": "Gemma4Processor"},
    "images": {
        "image_processor_type": "Gemma4ImageProcessor",
        "feature_extractor_type": "Gemma4AudioFeatureExtractor",
        "patch_size": 4,
        "max_soft_tokens": 70,
    },
}
VISION_MODELS = {
    "qwen3-vl": QWEN,
    "qwen3.5": QWEN,
    "gemma4": GEMMA4,
    "gemma4-e": GEMMA4,
    "gemma3": {
        "tokens": {
            "image_token": "<image_soft_token>",
            "unused_token": "<unused>",
            "boi_token": "<start_of_image>",
            "eoi_token": "<end_of_image>",
        },
        "placeholder": "<start_of_image>",
        "processor": {"processor_class": "Gemma3Processor", "image_seq_length": 4},
        "images": {
            "image_processor_type": "Gemma3ImageProcessor",
            "size": {"height": 16, "width": 16},
        },
    },
    "mistral3": {
        "tokens": {"image_token": "[IMG]", "break_token": "[IMG_BREAK]", "end_token": "[IMG_END]"},
        "placeholder": "[IMG]",
        "processor": {
            "processor_class": "PixtralProcessor",
            "patch_size": 4,
            "spatial_merge_size": 2,
        },
        "images": {
            "image_processor_type": "PixtralImageProcessorFast",
            "patch_size": 4,
            "size": {"longest_edge": 32},
        },
    },
}
TEMPLATE = (
    "{% for m in messages %}<turn>{{ m.role }}: "
    "{% if m.content is string %}{{ m.content }}{% else %}{% for part in m.content %}"
    "{{ 'PLACEHOLDER' if part.type == 'image' else part.text }}{% endfor %}{% endif %}<end>"
    "{% endfor %}{% if add_generation_prompt %}<turn>assistant: {% endif %}"
)


def save_vision_model(name: str, folder: Path) -> Path:
    kind = VISION_MODELS[name]
    save_family(name, folder)
    tokenizer = make_tokenizer()
    tokenizer.add_tokens([f"<filler{n}>" for n in range(len(tokenizer), FIRST_MEDIA_TOKEN)])
    tokenizer.add_tokens([*kind["tokens"].values()], special_tokens=True)
    tokenizer.chat_template = TEMPLATE.replace("PLACEHOLDER", kind["placeholder"])
    tokenizer.save_pretrained(folder)
    settings = json.loads((folder / "tokenizer_config.json").read_text())
    (folder / "tokenizer_config.json").write_text(json.dumps(settings | kind["tokens"]))
    (folder / "processor_config.json").write_text(json.dumps(kind["processor"]))
    (folder / "preprocessor_config.json").write_text(json.dumps(kind["images"]))
    return folder


def picture(seed: int, width: int = 24, height: int = 16) -> Image.Image:
    pixels = np.random.default_rng(seed).integers(0, 256, (height, width, 3), dtype=np.uint8)
    return Image.fromarray(pixels)


def png(image: Image.Image) -> bytes:
    image.save(file := io.BytesIO(), "PNG")
    return file.getvalue()


def load_plainly(folder: Path):
    return transformers.AutoModelForImageTextToText.from_pretrained(folder).eval()
