"""Checks a whole GGUF file, and then writes it as a model folder."""

from __future__ import annotations

import errno
import json
import math
import os
import shutil
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch

from coterie.data.pretrained.gguf_files import UnusableFileError
from coterie.data.pretrained.model_files import CONFIG_FILE, INDEX_FILE
from coterie.data.pretrained.weights import ModelSource
from coterie.data.pretrained.weights_files import TensorInfo, bytes_of, file_header
from coterie.errors import CoterieError, JobError, format_size, quoted
from coterie.llm.gguf.architectures import ARCHITECTURES, model_config
from coterie.llm.gguf.blocks import rounded_bits
from coterie.llm.gguf.file import GgufFile, UnsupportedError
from coterie.llm.gguf.layout import find_weights
from coterie.llm.gguf.settings import Settings
from coterie.llm.gguf.tokenizer import build_tokenizer, generation_settings, special_ids
from coterie.llm.gguf.weight import Weight
from coterie.llm.models.skeleton import empty_model
from coterie.llm.quantization.quantized import CONFIG_KEY, GGUF
from coterie.machine.compute.precision import dtype_name

NOTABLE_GROWTH = 1.2
# A file that is larger than the memory cannot be mapped, and a process keeps all of them open.
FILE_BYTES = 1 << 30
MAX_FILES = 64
REMEDY = "Choose another file, or the original model on the Hugging Face Hub."
OTHER_CONTENTS = {
    "adapter": "a LoRA adapter. Merge it with llama-export-lora, or use the original PEFT adapter",
    "mmproj": "only an image or audio encoder. Name the file of the language model",
    "imatrix": "only calibration data. Name the file of the language model",
}


@dataclass(frozen=True)
class Conversion:
    """Everything that goes into the folder. The weights are read only while they are written."""

    name: str
    config: Mapping[str, Any]
    generation: Mapping[str, Any]
    tokenizer: Any
    weights: Sequence[Weight]
    index: Mapping[str, TensorInfo]
    blank_tensors: Sequence[str]

    @classmethod
    def plan(cls, name: str, paths: Sequence[Path]) -> Conversion:
        """Read the headers, or raise JobError unless the model can be run as the file states."""
        try:
            file = Settings(GgufFile.open(paths))
            _check_contents(name, file)
            return cls._of(name, file)
        except CoterieError:
            raise
        except UnsupportedError as error:
            raise UnusableFileError(
                f"{name} is not supported, because it has {error}. {REMEDY}"
            ) from None
        except Exception as error:  # The libraries' checks raise many types, even plain Exception.
            raise UnusableFileError(
                f"The settings of {name} are not valid ({quoted(error):.200}). {REMEDY}"
            ) from error

    @classmethod
    def _of(cls, name: str, file: Settings) -> Conversion:
        ids = {f"{role}_token_id": special_ids(file).get(role) for role in ("bos", "eos", "pad")}
        model = empty_model(ModelSource(name, config=model_config(file) | ids))
        weights = find_weights(file, model)
        tokenizer = build_tokenizer(file)
        generation = generation_settings(file, tokenizer)
        file.check_all_used()
        index = _index(weights)
        config = json.loads(model.config.to_json_string())
        config |= {"architectures": [type(model).__name__], **_precision(index)}
        return cls(name, config, generation, tokenizer, weights, index, _blank_tensors(name, file))

    @property
    def num_bytes(self) -> int:
        """The size of the converted weights."""
        return sum(info.num_bytes for info in self.index.values())

    def warnings(self) -> list[str]:
        """Return what the user should know, as sentences that continue the file's name."""
        found = []
        sources = {each for weight in self.weights for each in weight.sources}
        total = sum(math.prod(each.shape) for each in sources)
        for bits in (4, 8):
            if rounded := [each for each in sources if rounded_bits(each.kind) == bits]:
                share = sum(math.prod(each.shape) for each in rounded) / total
                kinds = ", ".join(sorted({each.kind.name for each in rounded}))
                found.append(
                    f"stores {share:.1%} of its weights in {kinds}. They are rounded again to "
                    f"{bits} bits, which loses some accuracy. Q4_0 and Q4_K_M keep their values."
                )
        file_bytes = sum(each.place.info.num_bytes for each in sources)
        if self.num_bytes > NOTABLE_GROWTH * file_bytes:
            found.append(
                f"needs at least {format_size(self.num_bytes, 'MB')} of memory, which is "
                f"{self.num_bytes / file_bytes:.1f} times its size, because Coterie holds weights "
                "in 4 or 8 bits with unpacked scales. Q4_0 needs the least memory."
            )
        if self.blank_tensors:
            found.append(
                f"has only zeros in {self.blank_tensors[0]}. If its responses make no sense, "
                "download it again."
            )
        if not self.tokenizer.chat_template:
            found.append(
                "has no chat template, so it is treated as a base model. For a chat model, name "
                "the original with --use tokenizer=OWNER/MODEL."
            )
        return found

    def write(self, folder: Path) -> None:
        """Write all files into an existing folder."""
        if shutil.disk_usage(folder).free < self.num_bytes:
            raise OSError(errno.ENOSPC, f"it needs {format_size(self.num_bytes, 'MB')}")
        files: dict[str, str] = {}
        for number, weights in enumerate(groups := self._by_file(), 1):
            name = f"model-{number:05}-of-{len(groups):05}.safetensors"
            self._write_weights(partial := folder / "model.partial", weights)
            partial.replace(folder / name)
            files |= dict.fromkeys(_index(weights), name)
        listing = {"metadata": {"total_size": self.num_bytes}, "weight_map": files}
        (folder / INDEX_FILE).write_text(json.dumps(listing), "utf-8")
        self.tokenizer.save_pretrained(folder)
        (folder / "generation_config.json").write_text(json.dumps(self.generation), "utf-8")
        (folder / CONFIG_FILE).write_text(json.dumps(self.config), "utf-8")

    def _by_file(self) -> list[list[Weight]]:
        groups: dict[int, list[Weight]] = {}
        start = 0
        file_bytes = max(FILE_BYTES, self.num_bytes // MAX_FILES)
        for weight in self.weights:
            groups.setdefault(start // file_bytes, []).append(weight)
            start += sum(info.num_bytes for info in weight.index.values())
        return [*groups.values()]

    def _write_weights(self, path: Path, weights: Sequence[Weight]) -> None:
        header, names = file_header(_index(weights), {"format": "pt"})
        positions = {}
        end = len(header)
        for name in names:
            positions[name], end = end, end + self.index[name].num_bytes
        with path.open("wb") as file:
            file.write(header)
            for chunk in (chunk for weight in weights for chunk in weight.chunks()):
                for name, values in chunk.items():
                    assert values.dtype == self.index[name].dtype
                    if values.is_floating_point() and not values.abs().max().isfinite():
                        raise UnusableFileError(
                            f"{self.name} is damaged, because {name} has values that are not "
                            "finite. Download it again."
                        )
                    file.seek(positions[name])
                    positions[name] += file.write(bytes_of(values))
            file.flush()
            os.fsync(file.fileno())


def _check_contents(name: str, file: Settings) -> None:
    kind = "mmproj" if file.architecture == "clip" else file.get("general.type")
    if kind in OTHER_CONTENTS:
        raise UnusableFileError(f"{name} holds {OTHER_CONTENTS[kind]}.")
    if file.architecture not in ARCHITECTURES:
        known = ", ".join(ARCHITECTURES)
        raise UnsupportedError(f"the architecture {file.architecture!r} instead of one of {known}")
    if file.get("pooling_type"):
        raise UnsupportedError("an embedding or reranking model, which does not generate text")
    if file["block_count"] > len(file.tensors):
        raise UnsupportedError(f"{len(file.tensors)} tensors for {file['block_count']} blocks")


def _blank_tensors(name: str, file: Settings) -> list[str]:
    """List the weights that are zero, or raise JobError if a part of the file was never written.

    Many downloaders reserve a file's whole size first. Some merged models have matrices of zeros on
    purpose, but they keep their norms.
    """
    blank = [key for key, each in file.tensors.items() if key.endswith(".weight") and each.is_blank]
    if 0 < sum(key.endswith("norm.weight") for key in blank) < len(blank):
        raise JobError(
            f"{name} is incomplete, because {len(blank)} of its tensors hold only zeros. Wait "
            "until its download has finished, or download it again."
        )
    return blank


def _index(weights: Sequence[Weight]) -> dict[str, TensorInfo]:
    return {name: info for weight in weights for name, info in weight.index.items()}


def _precision(index: Mapping[str, TensorInfo]) -> dict[str, Any]:
    sizes: Counter[torch.dtype] = Counter()
    for info in index.values():
        sizes[info.dtype] += info.num_bytes
    if torch.uint8 in sizes:  # GPUs compute in this type.
        return {"dtype": "bfloat16", CONFIG_KEY: {"quant_method": GGUF}}
    return {"dtype": dtype_name(sizes.most_common(1)[0][0])}
