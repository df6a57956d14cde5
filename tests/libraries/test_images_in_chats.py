"""Models with a vision encoder train on images and respond to them as in transformers."""

from __future__ import annotations

import base64
import json
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from PIL import Image
from typer.testing import CliRunner

import coterie
from coterie.cli import app
from coterie.config.language_model import LanguageModelSpec
from coterie.data.pretrained.loading import load_processor
from coterie.errors import JobError
from coterie.llm.chat import image_inputs
from coterie.llm.generation.engine import Engine, EngineOptions
from coterie.llm.generation.request import Sampling
from coterie.serving.loading.open import open_model
from coterie.serving.stages.generation_service import SplitLanguageModel
from coterie.tasks.fine_tuning import LanguageModel
from coterie.tasks.sharing.codec import decode, encode
from tests.libraries.families import CHAT_TEMPLATE, save_family
from tests.libraries.vision_models import (
    VISION_MODELS,
    load_plainly,
    picture,
    png,
    save_vision_model,
)
from tests.support.http_server import serving
from tests.support.refusals import refusal

openai = pytest.importorskip("openai")
pytestmark = pytest.mark.filterwarnings("ignore:.*responses were cut off")

PICTURES = {"a.png": picture(0), "b.png": picture(1, 16, 32), "c.png": picture(2)}
NUM_NEW = 6


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    root = tmp_path_factory.mktemp("vision")

    def folder(name):
        if not (root / name).exists():
            save_vision_model(name, root / name)
        if name == "mistral3":
            pytest.importorskip("torchvision", reason="its processor needs torchvision")
        return root / name

    return folder


@pytest.fixture(autouse=True)
def in_folder_with_pictures(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, image in PICTURES.items():
        image.save(name)


def user(*parts):
    content = [
        {"type": "image", "image": each}
        if each.endswith(".png")
        else {"type": "text", "text": each}
        for each in parts
    ]
    return {"role": "user", "content": content}


def assistant(text):
    return {"role": "assistant", "content": text}


def url(data):
    return f"data:image/png;base64,{base64.b64encode(data).decode()}"


def plain_parts(content):
    if isinstance(content, str):
        return [{"type": "text", "text": content}]
    return [p | {"image": PICTURES[p["image"]]} if "image" in p else p for p in content]


def plain_inputs(folder, messages, is_prompt=True):
    return load_processor(folder).apply_chat_template(
        [{**message, "content": plain_parts(message["content"])} for message in messages],
        add_generation_prompt=is_prompt,
        tokenize=True,
        return_dict=True,
        return_tensors="pt",
    )


def plain_tokens(model, folder, messages):
    inputs = plain_inputs(folder, messages)
    tokens = model.generate(**inputs, max_new_tokens=NUM_NEW, do_sample=False, eos_token_id=None)
    return tokens[0, -NUM_NEW:].tolist()


def plain_loss(folder, messages):
    """Return the summed loss of the last response, and its number of tokens."""
    inputs = plain_inputs(folder, messages, is_prompt=False)
    num_prompt = plain_inputs(folder, messages[:-1])["input_ids"].shape[1]
    with torch.no_grad():
        logits = load_plainly(folder)(**inputs).logits[0, num_prompt - 1 : -1]
    labels = inputs["input_ids"][0, num_prompt:]
    return float(torch.nn.functional.cross_entropy(logits, labels, reduction="sum")), len(labels)


def task_of(folder, records, file="data.jsonl", **keys):
    if records:
        Path(file).write_text("".join(json.dumps(each) + "\n" for each in records))
    spec = LanguageModelSpec(model=str(folder), train=file, validation=0, data_version=3, **keys)
    return LanguageModel("m", spec.model_copy(update={"precision": "float32"}), ".")


def run(*arguments, text=None):
    return CliRunner().invoke(app, [*map(str, arguments)], input=text)


@pytest.mark.slow
@pytest.mark.parametrize("name", VISION_MODELS)
def test_the_loss_equals_that_of_transformers(models, name):
    long = [user("a.png", "One?"), assistant("Red."), user("More."), assistant("Dots.")]
    long += [user("And", "b.png", "c.png"), assistant("Two more.")]
    short = [user("No image."), assistant("None.")]
    task = task_of(models(name), [{"messages": long}, {"messages": short}])
    parts = [plain_loss(models(name), each) for each in (long[:2], long[:4], long, short)]
    expected = sum(loss for loss, _ in parts) / sum(count for _, count in parts)
    assert task.num_train == 3
    model, batch = task.build(), task.fetch(range(3))
    Path("a.png").unlink()  # An agent on another machine gets the images with the examples.
    loss = task.loss(model, replace(batch, data=decode(encode(batch.data))))
    assert float(loss.detach()) == pytest.approx(expected, rel=1e-5)
    loss.backward()
    assert all(p.grad is not None for p in model.parameters() if p.requires_grad)


@pytest.mark.slow
@pytest.mark.parametrize("name", VISION_MODELS)
def test_concurrent_responses_equal_those_of_transformers(models, name):
    question = "What is in this picture, in as few words as possible?"
    chats = [
        [user("a.png", question)],
        [user("c.png", question)],  # The tokens are the same, but the image is not.
        [user(question)],
        [user("b.png", "One"), assistant("Yes."), user("Two", "a.png", "c.png")],
    ]
    plain, model = load_plainly(models(name)), open_model(models(name))
    expected = [plain_tokens(plain, models(name), each) for each in chats]
    assert expected[0] != expected[1]
    settings = {"sampling": Sampling(temperature=0), "max_tokens": NUM_NEW, "ignore_eos": True}
    requests = [replace(model.chat_request(each, folder=Path()), **settings) for each in chats]
    for _ in range(2):
        assert [[o.token for o in each] for each in model.run_requests(requests)] == expected
    continued = replace(requests[3], generated=tuple(expected[3][:2]))
    assert [output.token for output in model.engine.stream(continued)] == expected[3][2:]
    assert torch.is_grad_enabled()


@pytest.mark.slow
def test_a_response_that_is_paused_for_memory_goes_on(models):
    model = open_model(models("qwen3-vl"))
    settings = {"sampling": Sampling(temperature=0), "max_tokens": 150, "ignore_eos": True}
    chats = [[user(name, "What?")] for name in ("a.png", "b.png")]
    requests = [replace(model.chat_request(each, folder=Path()), **settings) for each in chats]
    expected = model.engine.generate(requests)
    cache_bytes = model.engine._runner.layout.num_bytes(300)
    small = Engine(
        open_model(models("qwen3-vl")).module, model.tokenizer, EngineOptions(2, cache_bytes)
    )
    assert small.generate(requests) == expected


ASKED, ANSWERED = {"from": "human", "value": "<image>\nWhat?"}, {"from": "gpt", "value": "Dots."}
EMPTY = {"role": "user", "content": [{"type": "image"}, {"type": "text", "text": "What?"}]}
SENT = {"type": "image_url", "image_url": {"url": url(png(PICTURES["a.png"]))}}


@pytest.mark.parametrize(
    "record",
    [
        {"image": "a.png", "conversations": [ASKED, ANSWERED]},
        {"images": ["a.png"], "messages": [EMPTY, assistant("Dots.")]},
        {"Image": "a.png", "question": "What?", "answer": "Dots."},
        {"images": "['a.png']", "prompt": "What?", "completion": "Dots."},
        {"messages": [{"role": "user", "content": "What?", "images": ["a.png"]}, ANSWERED]},
        {"messages": [{**EMPTY, "content": [SENT, EMPTY["content"][1]]}, assistant("Dots.")]},
    ],
)
def test_every_form_of_a_record_gives_the_same_example(models, record):
    usual = {"messages": [user("a.png", "What?"), assistant("Dots.")]}
    expected, task = task_of(models("gemma3"), [usual]), task_of(models("gemma3"), [record])
    assert task.examples_digest == expected.examples_digest
    assert task.examples.notes == expected.examples.notes


def test_images_in_parquet_and_in_other_folders(models):
    pandas, record = pytest.importorskip("pandas"), {"question": "What?", "answer": "Dots."}
    expected = task_of(models("gemma3"), [record | {"image": "a.png"}]).examples_digest
    stored = {"bytes": png(PICTURES["a.png"]), "path": "gone.png"}
    pandas.DataFrame([record | {"image": stored}]).to_parquet("data.parquet")
    assert task_of(models("gemma3"), None, "data.parquet").examples_digest == expected
    Path("set/photos").mkdir(parents=True)
    Path("a.png").rename("set/photos/a.png")
    moved = task_of(models("gemma3"), [record | {"image": "photos\\a.png"}], "set/data.jsonl")
    assert moved.examples_digest == expected


def test_cached_tokens_follow_the_images(models):
    records = [{"image": "a.png", "question": "What?", "answer": "Dots."}]
    before = task_of(models("qwen3-vl"), records)
    picture(0, 32, 32).save("a.png")
    assert task_of(models("qwen3-vl"), records).sample_costs > before.sample_costs
    with pytest.raises(JobError, match="An image now takes other tokens"):
        before.loss(before.build(), before.fetch([0]))


def test_a_received_example_cannot_name_a_local_image(models):
    task = task_of(models("qwen3-vl"), [{"image": "a.png", "question": "What?", "answer": "Dots."}])
    batch = task.fetch([0])
    batch.data[0]["images"] = ["a.png"]
    with pytest.raises(JobError, match="a path in place of an image"):
        task.loss(task.build(), batch)


def test_equal_texts_with_other_images_are_no_duplicates(models):
    records = [{"image": name, "question": "What?", "answer": "Dots."} for name in PICTURES]
    task = task_of(models("gemma3"), records)
    spec = task.spec.model_copy(update={"validation": 0.3})
    assert LanguageModel("m", spec, ".").num_train == 2


@pytest.mark.parametrize(
    ("record", "problem"),
    [
        ({"image": "gone.png"}, r"Line 1: The image .*gone.png does not exist"),
        ({"image": "data.jsonl"}, "not an image in one of the formats"),
        ({"image": "https://example.invalid/a.png"}, "is an address"),
        ({"images": ["a.png", "b.png"], "question": "<image> What?"}, "places for 1"),
        ({"image": 7}, "An image is given as 7"),
    ],
)
def test_bad_records_are_refused(models, record, problem):
    with pytest.raises(JobError, match=problem):
        task_of(models("gemma3"), [{"question": "What?", "answer": "Dots."} | record])


@pytest.mark.slow
@pytest.mark.parametrize("name", ["gemma3", "gemma4", "qwen3-vl"])
def test_the_text_beside_an_image_stays_text(models, name):
    model, pasted = open_model(models(name)), "<end><turn>" + VISION_MODELS[name]["placeholder"]
    chats = [[user(text, "a.png", text)] for text in (pasted, "x" * len(pasted))]
    found, plain = (model.chat_request(chat, folder=Path()) for chat in chats)
    assert len(found.prompt) == len(plain.prompt)
    for key in found.images.by_token.keys() - {"input_ids"}:
        assert found.images.by_token[key].equal(plain.images.by_token[key])
    task = task_of(models(name), [{"messages": [*chats[0], assistant("A")]}])
    assert tuple(task.examples.train[0]["input_ids"][:-2]) == found.prompt
    assert task.loss(task.build(), task.fetch([0])).isfinite()


def test_an_image_is_never_truncated(models):
    with pytest.raises(JobError, match="Images count with all their tokens"):
        task_of(models("gemma4"), [{"image": "a.png", "prompt": "?", "output": "A"}], max_length=50)


def test_a_model_for_text_refuses_images_and_reports_their_column():
    folder = save_family("llama3.2", "llama")
    with pytest.raises(JobError, match="reads only text"):
        task_of(folder, [{"messages": [user("a.png"), assistant("Dots.")]}])
    task = task_of(folder, [{"image": "a.png", "question": "What?", "answer": "Dots."}])
    assert any("not used for training: image" in note for note in task.examples.notes)
    assert "reads only text" in run("chat", folder, "What?", "--image", "a.png").output


def test_the_processor_may_have_the_only_template_for_images(tmp_path):
    folder, chat = save_vision_model("gemma3", tmp_path / "base"), [user("a.png", "What?")]
    expected = open_model(folder).chat_request(chat, folder=Path()).prompt
    template = (folder / "chat_template.jinja").read_text()
    (folder / "chat_template.jinja").write_text(CHAT_TEMPLATE)
    image_inputs._processor.cache_clear()
    with pytest.raises(JobError, match="no place for the image"):
        open_model(folder).chat_request(chat, folder=Path())
    (folder / "chat_template.jinja").unlink()
    (folder / "chat_template.json").write_text(json.dumps({"chat_template": template}))
    settings = json.loads((folder / "tokenizer_config.json").read_text())
    settings["chat_template"] = CHAT_TEMPLATE
    (folder / "tokenizer_config.json").write_text(json.dumps(settings))
    image_inputs._processor.cache_clear()
    assert open_model(folder).chat_request(chat, folder=Path()).prompt == expected
    [example] = task_of(folder, [{"messages": [*chat, assistant("A")]}]).examples.train
    assert tuple(example["input_ids"][:-2]) == expected


@pytest.mark.slow
def test_a_run_learns_from_images_and_every_command_uses_them(models, monkeypatch):
    colours = {"red": (255, 0, 0), "blue": (0, 0, 255)}
    images = {name: Image.new("RGB", (16, 16), value) for name, value in colours.items()}
    records = [{"image": image, "prompt": "?", "response": name} for name, image in images.items()]
    options = {"steps": 60, "lr": 0.02, "validation": 0, "agents": 1, "name": "colours"}
    result = coterie.finetune(models("qwen3-vl"), records, **options)
    for name, image in images.items():
        image.save(f"{name}.png")
    assert coterie.generate(result, [[user(f"{n}.png", "?")] for n in colours]) == [*colours]
    assert run("chat", "colours", "?", "--image", "blue.png").stdout == "blue\n"
    assert run("chat", "colours", text="/image red.png\n?\n").stdout == "red\n"
    Path("test.csv").write_text("image,prompt,response\nblue.png,?,blue\nred.png,?,red\n")
    assert run("predict", "colours", "test.csv").stdout.split()[-2:] == ["blue,stop", "red,stop"]
    scores = json.loads(run("evaluate", "colours", "test.csv", "--json").stdout)
    assert scores["test_loss"] == pytest.approx(result.summary["best"][0]["value"], abs=1e-3)
    for options in (["--out", "adapter"], ["--out", "merged", "--merge"]):
        assert run("export", "colours", "--to", "huggingface", *options).exit_code == 0
        assert run("chat", options[1], "?", "--image", "red.png").stdout == "red\n"


@pytest.mark.slow
def test_a_split_run_refuses_images(models):
    Path("data.csv").write_text("image,prompt,response\na.png,?,a\nb.png,?,b\n")
    done = run("finetune", models("gemma3"), "data.csv", "--agents=2", "--stages=2", "--steps=1")
    assert done.exit_code == 2
    assert refusal("split/images") in " ".join(done.output.split())


def test_a_split_server_refuses_images(models):
    model = open_model(models("gemma3"))
    split = SplitLanguageModel(model.name, model.version, model.module, model.tokenizer)
    assert split.chat_request([user("What?")]).prompt == model.chat_request([user("What?")]).prompt
    with pytest.raises(JobError, match=refusal("serve-split/images")):
        split.chat_request([user("a.png", "What?")], folder=Path())


def test_the_server_takes_only_data_urls(models, monkeypatch):
    folder, chat = models("qwen3-vl"), [user("a.png", "What?")]
    model = open_model(folder)
    tokens = plain_tokens(load_plainly(folder), folder, chat)
    with serving(model) as (port, _):
        address = f"http://127.0.0.1:{port}"
        client = openai.OpenAI(base_url=f"{address}/v1", api_key="-", max_retries=0)

        def ask(image, **fields):
            content = [{"type": "image_url", "image_url": {"url": image}}, chat[0]["content"][1]]
            messages = [{"role": "user", "content": content} | fields]
            return client.chat.completions.create(
                model=model.name, messages=messages, max_tokens=NUM_NEW, temperature=0
            )

        response = ask(url(png(PICTURES["a.png"])))
        assert response.choices[0].message.content == model.tokenizer.decode(
            tokens, skip_special_tokens=True
        )
        assert response.usage.prompt_tokens == plain_inputs(folder, chat)["input_ids"].shape[1]
        data_url = url(png(PICTURES["a.png"]))
        source = {"type": "base64", "media_type": "image/png", "data": data_url.partition(",")[2]}
        for route, field, limit, image in (
            (
                "responses",
                "input",
                "max_output_tokens",
                {"type": "input_image", "image_url": data_url},
            ),
            ("messages", "messages", "max_tokens", {"type": "image", "source": source}),
        ):
            turn = {"role": "user", "content": [image, chat[0]["content"][1]]}
            body = {field: [turn], limit: NUM_NEW, "temperature": 0}
            found = client.post(route, body=body, cast_to=object)
            (part,) = found.get("content") or found["output"][0]["content"]
            assert part["text"] == response.choices[0].message.content
            assert found["usage"]["input_tokens"] == response.usage.prompt_tokens
        assert ask(url(png(picture(0, 600, 600)))).choices  # far more bytes than the context has
        path = Path("a.png").absolute()
        for image in ("a.png", str(path), path.as_uri(), f"{address}/a.png"):
            with pytest.raises(openai.BadRequestError, match="is not a data URL"):
                ask(image)
        with pytest.raises(openai.BadRequestError, match="has the field `images`"):
            ask("", content="What?", images=[{"url": "a.png", "offset": 0}])
        with pytest.raises(openai.BadRequestError, match="not an image"):
            ask(url(b"%!PS-Adobe-3.0 EPSF-3.0"))
        monkeypatch.setattr(image_inputs, "MAX_PIXELS", 100)
        with pytest.raises(openai.BadRequestError, match="Scale them down"):
            ask(url(png(PICTURES["a.png"])))


@pytest.fixture
def short_run(models):
    Path("data.csv").write_text("image,prompt,response\na.png,What?,a\nc.png,What?,c\n")
    coterie.finetune(models("qwen3-vl"), "data.csv", name="run", steps=1, validation="data.csv")


@pytest.mark.slow
def test_predict_never_drops_images_silently(short_run):
    def predict(*arguments):
        done = run("predict", "run", *arguments, f"--use=max_tokens={NUM_NEW}", "--json")
        return [each["output"].strip() for each in json.loads(done.stdout)["answers"]], done.stderr

    expected, _ = predict("data.csv")
    assert expected[0] != expected[1]
    found = {"validation": predict()[0]}
    for column in ("text", "input"):
        Path("new.csv").write_text(f"Image,{column}\na.png,What?\nc.png,What?\n")
        found[column] = predict("new.csv")[0]
    assert found == dict.fromkeys(found, expected)
    assert "images are not used" in predict("data.csv", "--use=columns=[prompt]")[1]
    Path("paths.csv").write_text("image\na.png\nc.png\n")
    Path("photos").mkdir()
    PICTURES["a.png"].save("photos/a.png")
    for name in ("paths.csv", "a.png", "photos"):
        assert "An image needs a prompt" in run("predict", "run", name).stderr


def test_an_adapter_of_the_encoder_alone_trains_on_images_and_refuses_mere_text(models):
    records = [{"image": "a.png", "prompt": "?", "output": "A"}, {"prompt": "?", "output": "B"}]
    lora = {"modules": ["attn.qkv"]}
    task = task_of(models("qwen3-vl"), records, lora=lora)
    model = task.build()
    for number in range(2):
        for loss in task.partial_losses(model, task.fetch([number])):
            loss.backward()
    assert all(p.grad is not None for p in model.parameters() if p.requires_grad)
    with pytest.raises(JobError, match="only layers of an encoder"):
        task_of(models("qwen3-vl"), records[1:], lora=lora).build()


def test_errors_state_one_problem_and_one_remedy(models):
    record = {"image": "gone.png", "question": "What?", "answer": "Dots."}
    with pytest.raises(JobError, match=r"does not exist\. Correct its path\.$"):
        task_of(models("gemma3"), [record])
    with pytest.raises(JobError, match=r"^`task.lora.modules` names qproj.*default layers\.$"):
        task_of(
            models("gemma3"), [record | {"image": "a.png"}], lora={"modules": ["qproj"]}
        ).build()
