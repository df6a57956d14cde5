"""Trains and generates as the commands do, and compares the results with the CPU's."""

from __future__ import annotations

import json
import math
import os
import random
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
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
from coterie.launch.self_test.comparison import HALF_TOLERANCE, TRAINED_TOLERANCE, Outcome, compare
from coterie.launch.start.choose_trainer import launch
from coterie.llm.generation.engine import Engine
from coterie.llm.generation.request import Output, Request, Sampling
from coterie.llm.quantization.rounded_cache import RoundedCache
from coterie.llm.training.attention import UNPACKED
from coterie.machine.compute.devices import visible_gpus
from coterie.machine.compute.torch_device import fork_random_state
from coterie.machine.limits.resources import DEVICE_VARIABLE
from coterie.machine.processes.child_process import EXIT_INTERRUPTED
from coterie.runs.log.event_log import read
from coterie.serving.loading.in_bits import pretrained_source
from coterie.serving.loading.load import load, load_trained
from coterie.serving.loading.source import Source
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
NUM_PROMPTS = 8
STORY = (
    "A farmer has {} apples, and she buys {} more at the market. How many apples does she have "
    "now? She has {} apples."
)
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
    pretrained: Path | None = None  # the folder of a real model, which replaces the random one
    warnings: list[str] = field(default_factory=list)  # about the slow paths that were taken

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
        run = self._tuned.folder
        return self._compare_responses(load(run), load(run, device="cpu"))

    def generate_in_4_bits(self) -> Outcome:
        """Generate with the device's kernels, and let the CPU expand the same rounded weights."""
        return self._compare_responses(*map(self.load_in_4_bits, (self.device, "cpu")))

    def load_in_4_bits(self, device: str) -> Any:
        source = Source.find(self.base)
        try:
            return load_trained(source, device=device, bits=4).module
        finally:
            if not self.pretrained:
                RoundedCache(pretrained_source(source), 4).remove()

    def _compare_responses(self, model: Any, on_cpu: Any) -> Outcome:
        engine = Engine(model, load_tokenizer(self.base))
        self.warnings += filter(None, [engine.slow_path])
        responses = generate(engine, self.prompts)
        expected = []
        for prompt, outputs in zip(self.prompts, responses, strict=True):
            tokens = torch.tensor([*prompt, *(output.token for output in outputs)])
            with torch.no_grad():
                logits = on_cpu(input_ids=tokens[None]).logits[0, len(prompt) - 1 : -1]
            expected.append(logits.log_softmax(-1).gather(1, tokens[len(prompt) :, None])[:, 0])
        found_N = torch.tensor([output.logprob for outputs in responses for output in outputs])
        uniform = -math.log(engine.limits.vocabulary_size)  # Any broken model is close to this.
        tolerance = TRAINED_TOLERANCE if self.pretrained else HALF_TOLERANCE
        return compare(found_N - uniform, torch.cat(expected) - uniform, tolerance)

    @cached_property
    def base(self) -> Path:
        """The folder of the language model, which by default is a random one in bfloat16."""
        if self.pretrained:
            return self.pretrained
        import transformers

        library: Any = transformers
        sizes = {"vocab_size": NUM_WORDS, "hidden_size": WIDTH, "intermediate_size": 2 * WIDTH}
        sizes |= {"num_hidden_layers": NUM_BLOCKS, "eos_token_id": NUM_WORDS - 1}
        config = library.LlamaConfig(**sizes, num_attention_heads=4, num_key_value_heads=2)
        with fork_random_state():
            torch.default_generator.manual_seed(0)
            model = library.LlamaForCausalLM(config).bfloat16()
        model.save_pretrained(folder := self.folder / "base")
        word_tokenizer().save_pretrained(folder)
        return folder

    @cached_property
    def prompts(self) -> list[tuple[int, ...]]:
        """The tokens of several prompts, which differ in length."""
        rows = load_tokenizer(self.base)(self._texts[:NUM_PROMPTS])["input_ids"]
        return [tuple(row[: 3 + 2 * number]) for number, row in enumerate(rows)]

    @cached_property
    def _texts(self) -> list[str]:
        if self.pretrained:
            return [STORY.format(n + 2, 3 * n + 5, 4 * n + 7) for n in range(NUM_EXAMPLES)]
        draw = random.Random(0)
        words = [f"w{number}" for number in range(1, 51)]
        return [" ".join(draw.choices(words, k=EXAMPLE_WORDS)) for _ in range(NUM_EXAMPLES)]

    @cached_property
    def _data(self) -> Path:
        path = self.folder / "texts.jsonl"
        path.write_text("\n".join(json.dumps({"text": text}) for text in self._texts))
        return path

    @property
    def language_task(self) -> dict[str, Any]:
        """The `task` section that fine-tunes the language model."""
        model = str(self.base)
        return {"kind": "language_model", "model": model, "train": self._data.name, "lora": RANK}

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
            error = TrainingError(str(result.summary.get("error")))
            error.add_note(
                "".join(e.get("traceback", "") for e in read(result.folder / "events.jsonl"))
            )
            raise error
        texts = (e["text"] for e in read(result.folder / "events.jsonl") if e["kind"] == "warning")
        self.warnings += [text for text in texts if text == UNPACKED]
        return result


def word_tokenizer() -> Any:
    """Return a tokenizer of the words `w0`, `w1` and so on, whose last token is `</s>`."""
    import tokenizers
    import transformers

    vocabulary = {f"w{number}": number for number in range(NUM_WORDS - 1)}
    vocabulary["</s>"] = NUM_WORDS - 1
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocabulary, "w0"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    library: Any = transformers
    return library.PreTrainedTokenizerFast(tokenizer_object=words, eos_token="</s>")


def generate(engine: Engine, prompts: Sequence[tuple[int, ...]]) -> list[Sequence[Output]]:
    """Decode all prompts greedily and at once, and return the outputs of each."""
    requests = (Request(p, Sampling(0), NEW_TOKENS, logprobs=0, ignore_eos=True) for p in prompts)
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
