"""`coterie.finetune` and `coterie.generate` do what the commands do."""

import dataclasses
import datetime
import json
import re
from pathlib import Path

import numpy as np
import pytest
import torch
from typer.testing import CliRunner

import coterie
from coterie.api.finetune import Options
from coterie.cli import app
from coterie.cli.training.finetune import FinetuneOptions
from coterie.launch.result import RunResult
from coterie.llm.training_data.chat_files import saved_records
from coterie.llm.training_data.chats import read_chats
from tests.support.llm.chats import transformers
from tests.support.llm.finetuning import base_model as base_model
from tests.support.llm.finetuning import finetune

datasets, pandas = map(pytest.importorskip, ("datasets", "pandas"))
pytestmark = pytest.mark.filterwarnings("ignore:.*responses were cut off")

GUIDE = Path(__file__).parents[2] / "docs/fine-tuning.md"
FORMS = {
    "list": list,
    "dataset": datasets.Dataset.from_list,
    "formatted": lambda rows: datasets.Dataset.from_list(rows).with_format("pandas"),
    "frame": pandas.DataFrame,
}
ASK = {"role": "user", "content": "7?"}


def records():
    return [json.loads(line) for line in Path("chats.jsonl").read_text().splitlines()]


def chats_of(data):
    with saved_records(data, "data") as path:
        return [dataclasses.replace(chat, place="") for chat in read_chats(path)[0]]


def test_every_option_of_the_command_is_an_argument():
    flags = {each.name for each in dataclasses.fields(FinetuneOptions)}
    assert "reward" in Options.__optional_keys__  # It takes one reward or several.
    assert flags - Options.__optional_keys__ - {"rewards"} == {
        "dry_run",
        "changed_keys",
        "resume_from",
        "no_encrypt",
        *("continues", "device", "keys", "listen"),
        *("ray_address", "input", "env", "secret"),  # `overrides` sets their keys in `engine`.
    }


@pytest.mark.slow
@pytest.mark.parametrize("form", ["file", "list", "dataset"])
def test_the_weights_equal_those_of_the_command(form, capsys):
    summary, _ = finetune("--steps=3", "--lr=0.01", "--set=task.lora.alpha=3", "--seed=5")
    data, events = "chats.jsonl" if form == "file" else FORMS[form](records()), []
    options = {"lr": np.float64(0.01), "overrides": {"task.lora.alpha": 3}, "seed": 5}
    result = coterie.finetune(Path("base"), data, steps=3, show=events.append, **options)
    expected = RunResult(Path(summary["folder"]), 0, {}).weights()
    torch.testing.assert_close(result.weights(), expected, rtol=0, atol=0)
    assert result.summary["sample"] == summary["sample"]
    assert (events[-1]["kind"], capsys.readouterr().out) == ("stopped", "")


@pytest.mark.parametrize("form", FORMS)
def test_records_in_memory_read_like_a_file(form):
    def call(**arguments):
        calls = [{"type": "function", "function": {"name": "f", "arguments": arguments}}]
        return {"messages": [ASK, {"role": "assistant", "content": "", "tool_calls": calls}]}

    rows = [call(a=1), call(b="Ü\u2028\r\n表\x85")]
    Path("calls.jsonl").write_text("\n".join(map(json.dumps, rows)))
    dated = FORMS[form]([{**row, "day": datetime.date(2026, 1, 1)} for row in rows])
    expected = [chat.messages for chat in read_chats(Path("calls.jsonl"))[0]]
    assert [chat.messages for chat in chats_of(dated)] == expected


def test_texts_conversations_transforms_and_empty_cells():
    assert [chat.text for chat in chats_of(["one\ntext"])] == ["one\ntext"]
    assert len(chats_of([[ASK, {"role": "assistant", "content": "a"}]])[0].messages) == 2
    loud = datasets.Dataset.from_dict({"text": ["a"]})
    loud.set_transform(lambda rows: {"text": [text.upper() for text in rows["text"]]})
    assert chats_of(loud)[0].text == "A"
    assert chats_of(pandas.DataFrame({"text": ["a", pandas.NA]}, dtype="string")) == chats_of(["a"])


@pytest.mark.parametrize(
    ("data", "options", "message"),
    [
        ([], {}, "is empty"),
        ({"text": ["a"]}, {}, "is a dict"),
        (datasets.DatasetDict(train=datasets.Dataset.from_dict({})), {}, "splits .'train'"),
        (["chats.jsonl", "typo.jsonl"], {}, "Cannot read .*typo"),
        (["a", {"text": b"bytes"}], {}, "Line 2: .*bytes"),
        (["a", "b"], {"validation": [5]}, "validation-.*Line 1"),
        (["a"], {"lora": 0}, "`lora` is 0"),
        (["a"], {"lora": True}, "`lora` is True"),
        (["a"], {"full": "no"}, "`full` is 'no'"),
        (["a"], {"epoch": 1}, "Did you mean 'epochs'"),
        (["a"], {"columns": {"promt": "a"}}, "`columns` is .*'prompt'"),
        (["a"], {"overrides": {"seed": object()}}, "`overrides`"),
    ],
)
def test_bad_input_is_refused_and_leaves_no_file(data, options, message):
    before = {*Path().iterdir()}
    with pytest.raises(coterie.JobError, match=message):
        coterie.finetune("base", data, **options)
    assert {*Path().iterdir()} == before


@pytest.mark.slow
def test_a_run_resumes_and_other_records_get_their_own_file():
    rows = records()
    first = coterie.finetune("base", rows[5:], validation=rows[:5], steps=1)
    other = coterie.finetune("base", rows[9:], steps=1)
    again = coterie.finetune("base", rows[5:], validation=rows[:5], steps=2, resume=first.folder)
    assert (again.summary["steps"], len([*Path().glob("data-*.jsonl")])) == (2, 2)
    assert first.folder == again.folder != other.folder


@pytest.mark.slow
def test_a_result_responds_like_the_chat_command():
    result = coterie.finetune("base", records(), full=True, lr=0.02)
    assert coterie.generate(result, "7?") == coterie.generate("finetuned", [ASK]) == "Yup"
    assert coterie.generate(result, ["8?", [ASK]]) == ["Yup", "Yup"]
    assert coterie.generate(result, []) == []
    options = {"temperature": 9, "seed": 3, "system": "Hi"}
    words = ["chat", "finetuned", "7?", "--json", *(f"--{k}={v}" for k, v in options.items())]
    response = json.loads(CliRunner().invoke(app, words).stdout)["response"]
    assert coterie.generate(result, ["8?", "7?"], **options)[1] == response != "Yup"


def test_a_base_model_continues_a_text_like_transformers():
    tokenizer = transformers.AutoTokenizer.from_pretrained("base")
    ids = tokenizer("Once", return_tensors="pt")["input_ids"]
    model = transformers.AutoModelForCausalLM.from_pretrained("base")
    expected = model.generate(ids, max_new_tokens=6)[0, ids.shape[1] :]
    with pytest.warns(UserWarning, match="cut off at 6 tokens"):
        text = coterie.generate("base", "Once", max_tokens=6)
    assert text == tokenizer.decode(expected, skip_special_tokens=True)


@pytest.mark.parametrize(
    ("model", "prompt", "message"),
    [
        (RunResult(Path("base"), 1, {"error": "disk full"}), "a", "has failed.*disk full"),
        (torch.nn.Identity(), "a", "Identity"),
        ("base", "", "empty"),
        ("base", ASK, "is a dict"),
        ("base", ["a", "b" * 100], "too long: 100 tokens"),
    ],
)
def test_generate_refuses_bad_input(model, prompt, message):
    with pytest.raises(coterie.JobError, match=message):
        coterie.generate(model, prompt)


@pytest.mark.slow
@pytest.mark.processes
def test_agents_generate_the_same_text():
    alone = coterie.generate("base", ["a", "bc"], max_tokens=5)
    assert coterie.generate("base", ["a", "bc"], max_tokens=5, agents=1) == alone


@pytest.mark.slow
def test_the_example_of_the_manual_runs():
    code, names = re.search(r"```python\n(.*?)```", GUIDE.read_text(), re.DOTALL)[1], {}
    exec(re.sub(r"HuggingFaceTB/[\w-]+", "base", code), names)
    assert names["result"].summary["epochs"] == 2


@pytest.mark.slow
def test_continue_starts_a_run_then_leaves_it_and_then_extends_it():
    runs = [finetune("--continue", "--no-compare", f"--steps={n}")[0] for n in (2, 2, 3)]
    assert [each["steps"] for each in runs] == [2, 2, 3]
    assert len([*Path("runs").glob("*/events.jsonl")]) == 1
