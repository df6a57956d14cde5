"""Compare what `predict` and a server return for Hub models with what their libraries return."""

from __future__ import annotations

import base64
import json
import tempfile
import wave
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image
from sklearn.datasets import load_sample_images

import coterie
from benchmarks.common.data import GSM8K, data_file
from benchmarks.common.report import Results, Row, make_parser, print_table, progress
from coterie.serving.http.app import ServingApp
from coterie.serving.loading.open import open_model

FIELDS = {
    "google-t5/t5-small": "output",
    "google/flan-t5-small": "output",
    "facebook/bart-large-cnn": "output",
    "dslim/bert-base-NER": "entities",
    "distilbert/distilbert-base-uncased-finetuned-sst-2-english": "probability",
    "cross-encoder/ms-marco-MiniLM-L6-v2": "score",
    "facebook/detr-resnet-50": "objects",
    "openai/whisper-tiny": "text",
    "openai/whisper-base": "text",
    "facebook/wav2vec2-base-960h": "text",
}


def samples_for(field: str, folder: Path, speech: Path) -> list[Any]:
    """Return unequal inputs. The last text or recording exceeds what the model reads at once."""
    if field == "objects":
        for number, photo in enumerate(load_sample_images().images):
            Image.fromarray(photo[:, : 640 - 300 * number]).save(folder / f"{number}.jpg")
        return sorted(folder.iterdir())
    if field == "text":
        clips = sorted(speech.glob("*.wav"))
        with wave.open(str(folder / "long.wav"), "wb") as file:
            file.setparams((1, 2, 16000, 0, "NONE", ""))
            file.writeframes(np.resize(np.hstack([*map(read_wav, clips)]), 36 * 16000).tobytes())
        return [clips[0], folder / "long.wav"]
    lines = data_file("gsm8k/train.jsonl", GSM8K).read_text().splitlines()[:25]
    first, *others = (json.loads(line)["question"] for line in lines)
    texts = [f"translate English to German: {first}", f"summarize: {' '.join(others)}"]
    return [["Who sold clips?", text] for text in texts] if field == "score" else texts


def read_wav(path: Path) -> np.ndarray:
    with wave.open(str(path)) as file:
        return np.frombuffer(file.readframes(-1), "<i2")


def of_library(name: str, field: str, samples: list[Any]) -> list[Any]:
    import transformers
    from sentence_transformers import CrossEncoder

    if field == "score":
        return CrossEncoder(name).predict(samples).tolist()
    if field == "output":
        model = transformers.AutoModelForSeq2SeqLM.from_pretrained(name)
        tokenizer = transformers.AutoTokenizer.from_pretrained(name)
        limit = getattr(model.config, "max_position_embeddings", None)
        length = model.generation_config.max_length or 513
        inputs = (
            tokenizer(t, truncation=True, max_length=limit, return_tensors="pt") for t in samples
        )
        return [
            tokenizer.decode(model.generate(**each, max_length=length)[0], True) for each in inputs
        ]
    if field == "entities":
        return transformers.pipeline("ner", name, aggregation_strategy="first", stride=128)(samples)
    if field == "objects":
        return transformers.pipeline("object-detection", name)([*map(str, samples)], threshold=0.1)
    if field == "probability":
        found = transformers.pipeline("text-classification", name)(samples, truncation=True)
        return [each["score"] for each in found]
    pipeline = transformers.pipeline("automatic-speech-recognition", name)
    short, long = (np.float32(read_wav(path) / 32768) for path in samples)
    options = {"return_timestamps": True} if "whisper" in name else {"chunk_length_s": 30}
    return [each["text"].strip() for each in (pipeline(short), pipeline(long, **options))]


def compare(name: str, field: str, folder: Path, speech: Path) -> Row:
    from starlette.testclient import TestClient

    data = instances = samples = samples_for(field, folder, speech)
    if isinstance(samples[0], Path):
        instances = [{"b64": base64.b64encode(path.read_bytes()).decode()} for path in samples]
    else:
        (data := folder / "texts.json").write_text(json.dumps(samples))
    use = {"threshold": 0.1} if field == "objects" else {}
    found = {"predict": [row[field] for row in coterie.predict(name, data, use=use)]}
    with TestClient(ServingApp(model := open_model(name, use=use)), "http://127.0.0.1") as client:
        body = client.post(f"/v1/models/{model.name}:predict", json={"instances": instances}).json()
    found["serve"] = [row[field] for row in body.get("results", ())] or body["predictions"]
    progress(f"{name}: {(wanted := of_library(name, field, samples))!s:.300}")
    if isinstance(wanted[0], float):
        return {way: np.allclose(each, wanted, atol=1e-5) for way, each in found.items()}
    return {way: each == wanted and any(wanted) for way, each in found.items()}


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("--models", nargs="+", choices=FIELDS, default=[*FIELDS])
    parser.add_argument("--speech", type=Path, help="a folder of mono WAV files at 16 kHz")
    args = parser.parse_args()
    results = Results(args, [])
    for name in () if args.show else args.models:
        with tempfile.TemporaryDirectory() as folder:
            results.add([{"model": name, **compare(name, FIELDS[name], Path(folder), args.speech)}])
    print_table("Equal to the library", results.measured, "model")


if __name__ == "__main__":
    main()
