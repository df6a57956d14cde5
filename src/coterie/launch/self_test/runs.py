"""Trains and generates as the commands do, with tiny random models, and compares with the CPU."""

from __future__ import annotations

import json
import os
import random
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from coterie.config.job import Job, parse_job
from coterie.data.pretrained.loading import load_tokenizer
from coterie.data.pretrained.whole_model import load_model
from coterie.errors import TrainingError
from coterie.launch.result import RunResult
from coterie.launch.self_test.comparison import HALF_TOLERANCE, Outcome, compare
from coterie.launch.start.choose_trainer import launch
from coterie.llm.generation.engine import Engine
from coterie.llm.generation.request import Output, Request, Sampling
from coterie.machine.child_process import EXIT_INTERRUPTED
from coterie.machine.devices import visible_gpus
from coterie.machine.resources import DEVICE_VARIABLE
from coterie.machine.torch_device import fork_random_state
from coterie.runs.log.event_log import read
from coterie.serving.loading.load import load
from coterie.training.sharded_state import trained_tensors

NUM_STEPS = 4
BATCH = 8
RANK = 8
NUM_WORDS = 512
NUM_EXAMPLES = 40
EXAMPLE_WORDS = 32
NEW_TOKENS = 16
WIDTH = 128
NUM_BLOCKS = 4
PROMPTS = [tuple(range(3 + n, 6 + 3 * n)) for n in range(8)]
SGD = {"call": "torch.optim:SGD", "with": {"lr": 0.02, "momentum": 0.5}}
TASK_SOURCE = """
import torch


def model():
    layers = torch.nn.Linear(8, 32), torch.nn.Tanh(), torch.nn.Linear(32, 3)
    torch.nn.init.zeros_(layers[-1].weight)
    return torch.nn.Sequential(*layers)


def samples():
    inputs = torch.randn(64, 8, generator=torch.Generator().manual_seed(0))
    return torch.utils.data.TensorDataset(inputs, inputs[:, :3].argmax(1))
"""


@dataclass
class Trial:
    """The models, the data and the runs of a self-test, which share a temporary folder."""

    folder: Path
    device: str

    def train_on_two_agents(self) -> Outcome:
        """Train in two processes, which have a GPU each if the machine has several."""
        (self.folder / "self_test_task.py").write_text(TASK_SOURCE)
        data = dict.fromkeys(("train", "test"), "self_test_task:samples")
        task = {"model": "self_test_task:model", **data}
        with _on_cpu():
            expected = self._train(self._job(task))
        agents = {"local": 2, "use_all": True}
        found = self._train(self._job(task, agents=agents, strategy="all-reduce", exact=True))
        blocks = (e for e in read(found.folder / "events.jsonl") if e["kind"] == "block")
        if not any(len(block["shares"]) == 2 for block in blocks):
            return False, "one agent has trained alone"
        passed, detail = compare(_learned(found, "2.weight"), _learned(expected, "2.weight"))
        return passed, detail + (", on two GPUs" if len(visible_gpus()) > 1 else "")

    def fine_tune(self) -> Outcome:
        """Train a LoRA adapter in the device's precision."""
        return compare(_learned(self._tuned, "lora_B"), self._adapter_on_cpu, HALF_TOLERANCE)

    def fine_tune_split(self) -> Outcome:
        """Train the same adapter on a model that is split between two processes."""
        split = self._train(self._job(self.language_task | {"stages": 2}, agents=2))
        return compare(_learned(split, "lora_B"), self._adapter_on_cpu, HALF_TOLERANCE)

    def generate(self) -> Outcome:
        """Generate for several prompts at once, and let the CPU score the same tokens."""
        responses = generate(Engine(load(self._tuned.folder), load_tokenizer(self.base)))
        model: Any = load(self._tuned.folder, device="cpu")
        expected = []
        for prompt, outputs in zip(PROMPTS, responses, strict=True):
            tokens = torch.tensor([*prompt, *(output.token for output in outputs)])
            with torch.no_grad():
                logits = model(input_ids=tokens[None]).logits[0, len(prompt) - 1 : -1]
            expected.append(logits.log_softmax(-1).gather(1, tokens[len(prompt) :, None])[:, 0])
        found_N = torch.tensor([output.logprob for outputs in responses for output in outputs])
        uniform = -torch.tensor(float(NUM_WORDS)).log()  # which any broken model would be close to
        return compare(found_N - uniform, torch.cat(expected) - uniform, HALF_TOLERANCE)

    @cached_property
    def base(self) -> Path:
        """The folder of a random language model in bfloat16, beside which its data lies."""
        import tokenizers
        import transformers

        vocabulary = {f"w{number}": number for number in range(NUM_WORDS - 1)}
        vocabulary["</s>"] = NUM_WORDS - 1
        words = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocabulary, "w0"))
        words.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
        library: Any = transformers
        sizes = {"vocab_size": NUM_WORDS, "hidden_size": WIDTH, "intermediate_size": 2 * WIDTH}
        sizes |= {"num_hidden_layers": NUM_BLOCKS, "eos_token_id": NUM_WORDS - 1}
        config = library.LlamaConfig(**sizes, num_attention_heads=4, num_key_value_heads=2)
        with fork_random_state():
            torch.default_generator.manual_seed(0)
            model = library.LlamaForCausalLM(config).bfloat16()
        model.save_pretrained(folder := self.folder / "base")
        tokenizer = library.PreTrainedTokenizerFast(tokenizer_object=words, eos_token="</s>")
        tokenizer.save_pretrained(folder)
        draw = random.Random(0)
        texts = (
            " ".join(draw.choices([*vocabulary][:50], k=EXAMPLE_WORDS)) for _ in range(NUM_EXAMPLES)
        )
        lines = (json.dumps({"text": text}) for text in texts)
        (self.folder / "texts.jsonl").write_text("\n".join(lines))
        return folder

    @property
    def language_task(self) -> dict[str, Any]:
        """The `task` section that fine-tunes the language model."""
        model = str(self.base)
        return {"kind": "language_model", "model": model, "train": "texts.jsonl", "lora": RANK}

    def language_job(self) -> Job:
        """Return the job that fine-tunes the language model on one device."""
        return self._job(self.language_task)

    def load_base(self, dtype: torch.dtype) -> Any:
        """Load the language model onto the device, as a script without Coterie would."""
        return load_model(self.base, dtype=dtype, device=self.device)

    @cached_property
    def _tuned(self) -> RunResult:
        return self._train(self.language_job())

    @cached_property
    def _adapter_on_cpu(self) -> Tensor:
        with _on_cpu():
            run = self._train(self._job(self.language_task | {"precision": "float32"}))
        return _learned(run, "lora_B")

    def _job(self, task: dict[str, Any], **keys: Any) -> Job:
        usual = {"name": "self-test", "optimizer": SGD, "batch": BATCH, "agents": 1}
        usual |= {"task": task, "until": {"steps": NUM_STEPS}, "root": str(self.folder)}
        return parse_job(usual | keys)

    def _train(self, job: Job) -> RunResult:
        result = launch(job, self.folder / "runs", None, lambda event: None)
        if result.exit_code == EXIT_INTERRUPTED:  # The run has answered Ctrl-C by stopping early.
            raise KeyboardInterrupt
        if result.exit_code:
            raise TrainingError(str(result.summary.get("error")))
        return result


def generate(engine: Engine) -> list[Sequence[Output]]:
    """Decode all prompts greedily and at once, and return the outputs of each."""
    requests = (Request(p, Sampling(0), NEW_TOKENS, logprobs=0, ignore_eos=True) for p in PROMPTS)
    outputs: dict[int, list[Output]] = {engine.add(request): [] for request in requests}
    while engine.num_requests:
        for number, output in engine.step():
            if isinstance(output, Exception):
                raise output
            outputs[number].append(output)
    return [*outputs.values()]


def _learned(run: RunResult, part: str) -> Tensor:
    """Return the final weights whose names contain `part`. They have started at zero."""
    weights = trained_tensors(run.folder, NUM_STEPS)
    return torch.cat([weights.read(n).flatten() for n in sorted(weights.index) if part in n])


@contextmanager
def _on_cpu() -> Iterator[None]:
    earlier = os.environ.get(DEVICE_VARIABLE)
    os.environ[DEVICE_VARIABLE] = "cpu"
    try:
        yield
    finally:
        del os.environ[DEVICE_VARIABLE]
        os.environ.update({} if earlier is None else {DEVICE_VARIABLE: earlier})
