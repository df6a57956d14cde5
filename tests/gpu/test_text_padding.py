"""An encoder on a GPU pads each batch only to its longest text, without waiting for the lengths."""

from pathlib import Path

import pytest
import torch

import coterie
from coterie.serving.inputs.input_forms import read_files
from coterie.serving.loading.open import open_model
from coterie.serving.loading.source import Source
from coterie.tasks.building.kinds import from_spec
from coterie.tasks.hub.seq2seq import pair_losses
from coterie.training.learner import LearnerSetup, ModelLearner
from tests.libraries import tiny_models
from tests.support.image_jobs import run

transformers = pytest.importorskip("transformers")
WORDS = [
    "[PAD]",
    "[UNK]",
    "[CLS]",
    "[SEP]",
    "[MASK]",
    "good",
    "bad",
    "film",
    "plot",
    "slow",
    "fast",
]
NUM_ROWS, LONG_WORDS = 120, 100
COMMANDS = {
    "head": "finetune ./bert reviews.csv --label label",
    "columns": "train mixed.csv --label stars --model ./bert",
}


def text(number, num_words):
    return " ".join(WORDS[5 + number // 6**place % 6] for place in range(num_words))


@pytest.fixture(scope="module", params=COMMANDS)
def trained(request, tmp_path_factory):
    """A run and its table, in which every 40th text is long."""
    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.chdir(folder := tmp_path_factory.mktemp("texts"))
        vocabulary = {word: number for number, word in enumerate(WORDS)}
        transformers.BertTokenizer(vocab=vocabulary).save_pretrained("bert")
        sizes = {"hidden_size": 12, "intermediate_size": 8, "num_hidden_layers": 1}
        config = transformers.ElectraConfig(vocab_size=len(WORDS), **sizes)  # It is not packed.
        transformers.ElectraModel(config).save_pretrained("bert")
        texts = [text(n, 5 + n % 4 if n % 40 else LONG_WORDS) for n in range(NUM_ROWS)]
        rows = (f"{each},{'ab'[n % 2]}\n" for n, each in enumerate(texts))
        Path("reviews.csv").write_text("".join(["text,label\n", *rows]))
        rows = (f"{t},{texts[n - 7]},{n % 30 / 4},{n * 7 % 50 / 9}\n" for n, t in enumerate(texts))
        Path("mixed.csv").write_text("".join(["text,title,price,stars\n", *rows]))
        words = COMMANDS[request.param].split()
        run(*words, "--epochs", "1")
    (found,) = (folder / "runs").glob("*/job.yaml")
    return str(found.parent), folder / next(each for each in words if each.endswith(".csv"))


@pytest.fixture
def passes(monkeypatch):
    """The positions of each pass on the GPU, and those that its longest text needs."""
    found, embedding = [], torch.nn.functional.embedding

    def watched(ids, weight, *arguments, **options):
        is_new = not (found and found[-1] is ids)  # A function mode calls this again.
        if len(weight) == len(WORDS) and ids.is_cuda and is_new:
            found.append(ids)
        return embedding(ids, weight, *arguments, **options)

    def take():
        sizes = [(ids.numel(), len(ids) * int((ids > 0).sum(1).max())) for ids in found]
        found.clear()
        return sizes

    monkeypatch.setattr(torch.nn.functional, "embedding", watched)
    return take


def learner_of(name):
    source = Source.find(name, "runs")
    task = from_spec(source.name, source.named_spec, source.root)
    return ModelLearner(LearnerSetup(task, lambda each: torch.optim.SGD(each, 0.01), device="cuda"))


def assert_trimmed(sizes, counts, own=("text_groups", "table_features", "host_copies")):
    assert sizes
    assert all(computed == needed for computed, needed in sizes)
    assert not [place for place in counts.places if any(name in place for name in own)]


@pytest.mark.slow
@pytest.mark.parametrize("max_samples", [None, 3])
def test_a_step_computes_the_padding_that_it_reports(gpu, trained, passes, max_samples):
    learner = learner_of(trained[0])
    learner.step([0, 1])
    learner.batch_parts.max_samples = max_samples
    passes()
    batches = [[*range(start, start + 8)] for start in range(0, 48, 8)]
    with gpu.count() as counts:
        for batch in batches:
            learner.step(batch)
    assert_trimmed(sizes := passes(), counts)
    if max_samples is None:
        num_real = sum(sum(lengths[:48]) for _, lengths in learner.task.text_lengths)
        fraction = 1 - num_real / sum(computed for computed, _ in sizes)
        assert learner.padding_fraction(batches) == pytest.approx(fraction)


def test_the_longest_text_decides_the_cost_of_a_batch(gpu, trained):
    learner = learner_of(trained[0])
    costs, longest = learner.task.sample_costs, learner.longest_samples()
    short = sorted(range(len(costs)), key=costs.__getitem__)[:8]
    with_long = [*longest, *short][:8]
    assert learner.sample_costs == ()
    assert learner.excess_cost([short]) < 0 < learner.excess_cost([with_long])
    assert learner.excess_cost([with_long]) == learner.excess_cost([(longest * 8)[:8]])
    assert learner.excess_cost([n] for n in range(len(costs))) == pytest.approx(0, abs=1e-6)


def test_an_evaluation_and_the_first_stage_of_a_pipeline_are_trimmed(gpu, trained, passes):
    learner = learner_of(trained[0])
    (stage,) = learner.stages(())
    passes()
    with gpu.count() as counts:
        learner.task.score(learner.model)
        inputs, targets = learner.fetch([1, 2, 3]).data
        stage.module(inputs)
    assert_trimmed(passes(), counts, ["text_groups"])  # The metrics wait for the outputs.
    assert targets.is_cuda


def test_a_served_and_a_loaded_model_give_the_outputs_of_the_cpu(gpu, trained, passes):
    name, table = trained
    served, loaded = open_model(name, device="cuda"), coterie.load(name, device="cuda")
    inputs = {column: cells[1:7] for column, cells in read_files([table], served)[0].items()}
    codes = coterie.preprocess(name, table)[1:7]
    expected = coterie.load(name, device="cpu")(codes)
    loaded(codes)
    passes()
    with gpu.count() as counts:
        found = [torch.from_numpy(served.predict(inputs)["output"]), loaded(codes)]
    assert_trimmed(sizes := passes(), counts)
    found.append(loaded(codes.cuda()))  # Only here are the lengths read from the GPU.
    assert passes() * 2 == sizes
    for each in found:
        torch.testing.assert_close(each.cpu(), expected, atol=1e-4, rtol=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize("command", ["predict", "evaluate"])
def test_a_file_is_predicted_in_batches_of_similar_length(gpu, trained, passes, command):
    name, table = trained
    run(command, name, str(table), "--device", "cuda")
    assert NUM_ROWS < max(computed for computed, _ in passes()) < NUM_ROWS * LONG_WORDS / 2


def test_an_encoder_decoder_copies_its_tokens_without_waiting(gpu):
    model = tiny_models.t5().cuda()
    with gpu.count() as counts, torch.no_grad():
        assert len([*pair_losses(model, [([3, 4, 5], [6, 7]), ([3], [8])])]) == 1
    assert not [place for place in counts.places if "seq2seq" in place]
