"""A Hub model gives what its own library gives, or is refused when it is opened."""

import base64
import io
import json
import string
import threading
import wave
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image
from safetensors.torch import load_file
from starlette.testclient import TestClient

import coterie
from coterie.data.samples.audio import decode_audio
from coterie.errors import JobError
from coterie.launch.jobs.image_job import image_job
from coterie.machine.limits.input_workers import WORKERS_VARIABLE
from coterie.serving.batch import predictor
from coterie.serving.http.app import ServingApp
from coterie.serving.inputs import choose_preprocessing
from coterie.serving.loading.open import open_model
from coterie.serving.models import hub_tasks
from tests.libraries.task_models import SEQ2SEQ, whisper_parts
from tests.libraries.tiny_models import save_with_words, transformers
from tests.support.image_jobs import run

pd = pytest.importorskip("pandas")
SIZES = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
SIZES |= {"intermediate_size": 16, "initializer_range": 1.0}
TEXTS = ["w3", "w4 w5 w6", "w7 w8 w9 " * 12]


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    torch.manual_seed(0)


def save_bert(head, names, **options):
    labels = {"id2label": dict(enumerate(names)), "max_position_embeddings": 16}
    config = transformers.BertConfig(vocab_size=64, **SIZES, **labels, **options)
    model = getattr(transformers, f"BertFor{head}Classification")(config)
    save_with_words(model, Path("model").resolve(), model_max_length=16)


def table(**columns):
    pd.DataFrame(columns).to_json("rows.jsonl", orient="records", lines=True)
    return "rows.jsonl"


def post(path="/v1/models/model:predict", status=200, **request):
    with TestClient(ServingApp(open_model("model", device="cpu")), "http://127.0.0.1") as client:
        response = client.post(path, **request)
    assert response.status_code == status, response.text
    return response.json()


def test_entities_of_long_texts_are_found_written_and_scored():
    save_bert("Token", ["O", "B-PER", "I-PER", "B-LOC"])
    wanted = transformers.pipeline("ner", "model", aggregation_strategy="simple", stride=4)(TEXTS)
    rows = coterie.predict("model", table(text=TEXTS, label=wanted))
    assert ([*rows[0]], [row["entities"] for row in rows]) == (["entities", "output"], wanted)
    assert wanted[2][-1]["end"] > 3 * 16
    response = post(json={"instances": TEXTS})
    assert [each["entities"] for each in response["results"]] == wanted
    assert np.shape(response["predictions"]) == (3, 16, 4)
    cells = pd.read_csv(coterie.predict("model", "rows.jsonl", "out.csv"))["entities"]
    assert [*map(json.loads, cells)] == wanted
    cells = pd.read_parquet(coterie.predict("model", "rows.jsonl", "out.parquet"))["entities"]
    assert [*map(list, cells)] == wanted
    scores = coterie.evaluate("model", table(text=TEXTS[2:] * 2, label=[wanted[2], []]))
    assert (scores["precision"], scores["recall"]) == (0.5, 1)


def test_several_labels_are_named_and_a_cut_text_is_reported(capsys):
    save_bert("Sequence", "abcd", problem_type="multi_label_classification")
    found = transformers.pipeline("text-classification", "model")(
        TEXTS, top_k=None, truncation=True
    )
    wanted = [[each["label"] for each in row if each["score"] > 0.5] for row in found]
    rows = coterie.predict("model", table(text=TEXTS, label=wanted))
    assert [[each["label"] for each in row["labels"]] for row in rows] == wanted
    assert "sample 3: The model reads only 16 tokens" in capsys.readouterr().err
    assert coterie.evaluate("model", "rows.jsonl")["f1"] == 1


def test_a_response_names_classes_beside_the_logits():
    save_bert("Sequence", ["bad", "good"])
    wanted = transformers.pipeline("text-classification", "model")(TEXTS, truncation=True)
    response = post(json={"instances": TEXTS})
    assert [each["prediction"] for each in response["results"]] == [e["label"] for e in wanted]
    assert (np.shape(response["predictions"]), len(response["warnings"])) == ((3, 2), 1)


@pytest.mark.parametrize("settings", [{}, {"activation_fn": "torch.nn.modules.linear.Identity"}])
def test_documents_are_ranked_as_by_a_cross_encoder(settings):
    save_bert("Sequence", ["LABEL_0"], sentence_transformers=settings)
    wanted = pytest.importorskip("sentence_transformers").CrossEncoder("model").rank("w3", TEXTS)
    found = post("/v1/rerank", json={"query": "w3", "documents": TEXTS, "top_n": 2})["results"]
    np.testing.assert_allclose(pd.DataFrame(found), pd.DataFrame(wanted[:2]), atol=1e-4)
    labels = [int(number == wanted[-1]["corpus_id"]) for number in range(3)]
    scores = coterie.evaluate("model", table(text="w3", text_pair=TEXTS, label=labels))
    assert scores["ndcg@10"] == pytest.approx(0.5)


@pytest.mark.slow
def test_a_summary_has_the_length_that_its_model_sets(capsys):
    config = transformers.BartConfig(vocab_size=32, d_model=16, init_std=1.0, **SEQ2SEQ)
    model = transformers.BartForConditionalGeneration(config).eval()
    model.generation_config.update(min_length=80, max_length=80, suppress_tokens=[0, 1])
    tokenizer = transformers.AutoTokenizer.from_pretrained(save_with_words(model, Path("model")))
    tokens = [model.generate(torch.tensor([tokenizer.encode(text)]))[0] for text in TEXTS]
    wanted = tokenizer.batch_decode(tokens, skip_special_tokens=True)
    rows = coterie.predict("model", table(source=TEXTS, label=wanted), use={"columns": ["source"]})
    assert [row["output"] for row in rows] == wanted
    assert [row["finish_reason"] for row in rows] == ["length"] * 3
    assert "and 2 more: The output was cut off at 79 tokens" in capsys.readouterr().err
    assert coterie.evaluate("model", "rows.jsonl", use={"columns": ["source"]})["chrf"] == 100


def test_a_detector_gives_boxes_for_photos_of_any_shape():
    options = {**SIZES, "initializer_range": 0.02, "num_detection_tokens": 1}
    config = transformers.YolosConfig(**options, id2label={0: "cat", 1: "dog"})
    model = transformers.YolosForObjectDetection(config)
    model.class_labels_classifier.layers[-1].bias.data = torch.tensor([9.0, 0.0, 0.0])
    model.save_pretrained("model")
    size = {"shortest_edge": 64, "longest_edge": 128}
    settings = {"image_processor_type": "YolosImageProcessor", "size": size}
    Path("model/preprocessor_config.json").write_text(json.dumps(settings))
    Path("val").mkdir()
    for name, shape in (shapes := {"val/0.png": (400, 600), "val/1.png": (600, 400)}).items():
        Image.new("RGB", shape, "red").save(name)
    wanted = transformers.pipeline("object-detection", "model")([*shapes])
    assert [row["objects"] for row in coterie.predict("model", "val")] == wanted
    header = run("predict", "model", "val").stdout
    assert header.startswith("file,objects,output")
    files = [("image", (name, Path(name).read_bytes())) for name in shapes]
    assert [row["objects"] for row in post(files=files)["predictions"]] == wanted
    boxes = [[100, 150, 200, 300], [150, 100, 300, 200]]  # The model takes the dog for a cat.
    coco = {
        "images": [{"id": n, "file_name": f"{n}.png"} for n in (0, 1)],
        "categories": [{"id": 7, "name": "cat"}, {"id": 6, "name": "dog"}],
        "annotations": [
            {"image_id": n % 2, "category_id": 7 - n // 2, "bbox": boxes[n % 2]} for n in range(3)
        ],
    }
    Path("instances_val.json").write_text(json.dumps(coco))
    assert coterie.evaluate("model", "instances_val.json")["map"] == pytest.approx(0.5)


def as_wav(samples, rate_hz=16000):
    with wave.open(content := io.BytesIO(), "wb") as file:
        file.setparams((samples.size // len(samples), 2, rate_hz, 0, "NONE", ""))
        file.writeframes(samples.astype("<i2").tobytes())
    return content.getvalue()


def ctc_parts():
    tokens = ["<pad>", "<s>", "</s>", "<unk>", "|", *string.ascii_uppercase]
    Path("vocab.json").write_text(json.dumps({token: n for n, token in enumerate(tokens)}))
    config = transformers.Wav2Vec2Config(vocab_size=len(tokens), conv_dim=[4] * 7, **SIZES)
    tokenizer = transformers.Wav2Vec2CTCTokenizer("vocab.json")
    return transformers.Wav2Vec2ForCTC(config), tokenizer, transformers.Wav2Vec2FeatureExtractor()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("parts", "seconds", "options"),
    [(whisper_parts, 1, {}), (ctc_parts, 1, {}), (ctc_parts, 35, {"chunk_length_s": 30})],
)
def test_audio_files_are_transcribed(parts, seconds, options):
    for part in parts():
        part.save_pretrained("model")
    samples = np.random.default_rng(0).integers(-9000, 9000, 16000 * seconds)
    Path("clips").mkdir()
    Path("clips/一.WAV").write_bytes(audio := as_wav(samples))
    library = transformers.pipeline("automatic-speech-recognition", "model")
    wanted = library(np.float32(samples / 32768), **options)["text"].strip()
    assert coterie.predict("model", "clips")[0]["text"] == wanted != ""
    request = {"path": "/v1/audio/transcriptions", "files": {"file": ("a.wav", audio)}}
    response = post(**request, data={"language": "de"})
    assert (response["text"], "no choice of language" in response["warnings"][0]) == (wanted, True)
    assert post(**request, data={"prompt": "Hi"}, status=400)["error"]["param"] == "prompt"
    assert (
        coterie.evaluate("model", table(file_name=["clips/一.WAV"], label=f"{wanted}!"))["wer"] == 0
    )


def test_a_window_without_a_last_timestamp_does_not_move_later_segments():
    model, *others = whisper_parts()
    with torch.no_grad():  # Its only timestamp is 0 s, which is then forced only at the start.
        model.model.decoder.layer_norm.bias[0] = 100
        model.proj_out.weight[:, 0] = torch.tensor([1.0] * 26 + [-1.0] * 5)
    for part in model, *others:
        part.save_pretrained("model")
    samples = np.random.default_rng(0).integers(-9000, 9000, 16000 * 38)
    request = {"path": "/v1/audio/transcriptions", "files": {"file": ("a.wav", as_wav(samples))}}
    found = post(**request, data={"response_format": "verbose_json"})
    times = [(each["seek"], each["start"], each["end"]) for each in found["segments"]]
    assert times == [(0, 0, 30), (3000, 30, 38)]
    library = transformers.pipeline("automatic-speech-recognition", "model")
    wanted = library(np.float32(samples / 32768), return_timestamps=True, max_new_tokens=8)
    assert found["text"] == wanted["text"].strip() != ""


def test_every_route_warns_about_a_recording_that_is_cut_off(capsys):
    for part in ctc_parts():
        part.save_pretrained("model")
    Path("cut.wav").write_bytes(audio := as_wav(np.ones(32000))[:16044])
    warning = "The recording ends after 0.5 of the 2.0 s"
    coterie.predict("model", "cut.wav")
    assert warning in capsys.readouterr().err
    coterie.evaluate("model", table(file_name=["cut.wav"], label="a"))
    assert warning in capsys.readouterr().err
    files, cell = {"file": ("a.wav", audio)}, {"b64": base64.b64encode(audio).decode()}
    tensor = {"name": "input", "datatype": "BYTES", "shape": [1]}
    head = json.dumps({"inputs": [tensor | {"parameters": {"binary_data_size": 4 + len(audio)}}]})
    binary = {
        "content": head.encode() + len(audio).to_bytes(4, "little") + audio,
        "headers": {"inference-header-content-length": str(len(head))},
    }
    with TestClient(ServingApp(open_model("model", device="cpu")), "http://127.0.0.1") as client:
        for path, request in [
            ("/v1/models/model:predict", {"json": {"instances": [cell]}}),
            ("/v1/models/model:predict", {"files": files}),
            ("/v1/audio/transcriptions", {"files": files}),
        ]:
            assert warning in client.post(path, **request).json()["warnings"][0]
        response = client.post("/v2/models/model/infer", **binary).json()
        assert warning in response["parameters"]["warnings"]
        assert [each["name"] for each in response["outputs"]] == ["text"]
        for form in "text", "srt", "vtt":
            response = client.post(path, files=files, data={"response_format": form})
            assert warning in response.headers["coterie-warning"]


@pytest.mark.parametrize(("parts", "language"), [(whisper_parts, "en"), (ctc_parts, "und")])
def test_a_verbose_transcript_has_the_fields_of_openais_schema(parts, language):
    schema = pytest.importorskip("openai.types.audio").TranscriptionVerbose
    model, tokenizer, extractor = parts()
    for part in model, tokenizer, extractor:
        part.save_pretrained("model")
    samples = np.random.default_rng(0).integers(-9000, 9000, 16000)
    request = {"path": "/v1/audio/transcriptions", "files": {"file": ("a.wav", as_wav(samples))}}
    found = schema.model_validate(post(**request, data={"response_format": "verbose_json"}))
    (segment,) = found.segments
    assert (found.language, found.text) == (language, post(**request)["text"])
    inputs = extractor(np.float32(samples / 32768), sampling_rate=16000, return_tensors="pt")
    with torch.no_grad():
        if parts is ctc_parts:
            best, tokens = model.eval()(**inputs).logits[0].log_softmax(-1).max(-1)
            wanted = best[tokens != 0].mean()
        else:
            tokens = torch.tensor([[27, 29, *segment.tokens]])
            logits = model.eval()(**inputs, decoder_input_ids=tokens).logits[0]
            wanted = -torch.nn.functional.cross_entropy(logits[1:-1], tokens[0, 2:])
            no_speech_prob = logits[0].softmax(0)[28].item()
            assert segment.no_speech_prob == pytest.approx(no_speech_prob, rel=1e-3)
    assert segment.avg_logprob == pytest.approx(wanted.item(), rel=1e-3)


def test_audio_is_resampled_and_a_playlist_opens_nothing():
    Path("own.wav").write_bytes(as_wav(np.full((44100, 2), 1000), 44100))
    assert len(decode_audio(Path("own.wav"), 16000).samples) == 16000
    for content in (b"ffconcat version 1.0\nfile own.wav\n", b"", "own.wav"):
        with pytest.raises(JobError, match="audio"):
            decode_audio(content, 16000)


def test_a_model_that_reads_text_in_images_is_refused():
    parts = transformers.ViTConfig(**SIZES), transformers.BertConfig(vocab_size=8, **SIZES)
    config = transformers.VisionEncoderDecoderConfig.from_encoder_decoder_configs(*parts)
    transformers.VisionEncoderDecoderModel(config).save_pretrained("model")
    with pytest.raises(JobError, match="pixel_values"):
        open_model("model", device="cpu")


def test_a_reranker_that_gets_no_pairs_says_so(capsys):
    save_bert("Sequence", ["LABEL_0"])
    coterie.predict("model", table(query="w3", text=TEXTS[:1]))
    assert "`text_pair`" in capsys.readouterr().err


def test_a_folder_of_boxes_does_not_train_a_classifier_of_its_splits():
    for split in ("train2017", "val2017"):
        Path(split).mkdir()
        for number in range(5):
            Image.new("RGB", (8, 8 + number + len(split))).save(f"{split}/{number}.png")
    Path("annotations").mkdir()
    coco = {"images": [], "categories": [], "annotations": [{"bbox": []}]}
    Path("annotations/instances_val2017.json").write_text(json.dumps(coco))
    with pytest.raises(JobError, match="COCO"):
        image_job(Path(), "", Path())


def test_generation_keeps_within_the_cpu_quota(monkeypatch):
    config = transformers.Qwen3Config(**SIZES, vocab_size=32, num_key_value_heads=2)
    save_with_words(transformers.Qwen3ForCausalLM(config), Path("model"))
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)
    monkeypatch.setattr("coterie.machine.limits.resources.cpu_quota_cores", lambda root: 1.0)
    before = torch.get_num_threads()
    torch.set_num_threads(2)
    try:
        coterie.predict("model", table(text=TEXTS[:1]), max_tokens=2)
        assert torch.get_num_threads() == 1
    finally:
        torch.set_num_threads(before)


def test_yarn_extends_the_context():
    rope = {"rope_type": "yarn", "factor": 4.0, "original_max_position_embeddings": 16}
    sizes = {"vocab_size": 32, "num_key_value_heads": 2, "max_position_embeddings": 16}
    config = transformers.Qwen3Config(**SIZES, **sizes, rope_parameters=rope | {"rope_theta": 1e4})
    save_with_words(transformers.Qwen3ForCausalLM(config), Path("model"))
    options = {"do_sample": False, "max_new_tokens": 4, "return_full_text": False}
    (wanted,) = transformers.pipeline("text-generation", "model")(TEXTS[2], **options)
    (row,) = coterie.predict("model", table(text=TEXTS[2:]), max_tokens=4)
    assert row["output"].split() == wanted["generated_text"].split() != []


@pytest.mark.parametrize(
    ("head", "label", "problem"),
    [
        ("Token", [{"start": 0, "end": 40, "label": "a"}], "within the text"),
        ("Token", None, "label is missing"),
        ("Sequence", "", "label is missing"),
    ],
)
def test_a_doubtful_label_gets_no_score(head, label, problem):
    save_bert(head, "ab", problem_type="multi_label_classification")
    with pytest.raises(JobError, match=problem):
        coterie.evaluate("model", table(text=["w3"], label=[label]))


def test_an_id_does_not_replace_a_field_of_the_task():
    save_bert("Sequence", "ab", problem_type="multi_label_classification")
    with pytest.raises(JobError, match="own column labels"):
        coterie.predict("model", table(text=["w3"], labels=["mine"]), id="labels")


def test_a_tagger_says_that_a_pair_gets_no_entities():
    save_bert("Token", ["O", "B-PER"])
    assert "no entities" in post(json={"instances": [["w3", "w4"]]})["warnings"][0]


@pytest.fixture
def watch(monkeypatch):
    """Records for each call of a function in a job whether a worker has made it."""

    def begin(owner, name):
        in_worker, function = [], getattr(owner, name)
        start = predictor.Predictor.__init__

        def watched(*arguments, **options):
            in_worker.append(threading.current_thread() is not own)
            return function(*arguments, **options)

        def forget_probes(*arguments):
            start(*arguments)
            in_worker.clear()

        monkeypatch.setattr(owner, name, watched)
        monkeypatch.setattr(predictor.Predictor, "__init__", forget_probes)
        return in_worker

    own = threading.current_thread()
    return begin


def predict_with_workers(monkeypatch, data, **options):
    """Predict with workers, after checking that the rows are the same without any."""
    monkeypatch.setenv(WORKERS_VARIABLE, "0")
    expected = coterie.predict("model", data, **options)
    monkeypatch.setenv(WORKERS_VARIABLE, "3")
    assert coterie.predict("model", data, **options) == expected
    return expected


def test_workers_do_all_the_tokenizing(watch, monkeypatch, capsys):
    save_bert("Sequence", ["a", "b"])
    monkeypatch.setattr(predictor, "MAX_ROWS", 4)
    in_worker = watch(transformers.PreTrainedTokenizerBase, "__call__")
    texts = [f"w{3 + n % 20} " * (1 + n % 23) for n in range(90)]
    assert len(predict_with_workers(monkeypatch, table(text=texts))) == len(texts)
    assert set(in_worker) == {True}
    num_long = sum(len(text.split()) > 16 for text in texts)
    assert capsys.readouterr().err.count(f"{num_long - 1} more: The model reads only 16") == 2


def test_workers_decode_images_for_a_processor(watch, monkeypatch):
    config = transformers.ViTConfig(image_size=8, patch_size=4, **SIZES)
    transformers.ViTForImageClassification(config).save_pretrained("model")
    processor = transformers.ViTImageProcessor(size={"height": 8, "width": 8})
    processor.save_pretrained("model")
    Path("photos").mkdir()
    for number in range(6):
        Image.new("RGB", (9, 7), (40 * number, 0, 0)).save(f"photos/{number}.png")
    decodes = watch(choose_preprocessing, "decode_image")
    processes = watch(choose_preprocessing, "convert_image")
    predict_with_workers(monkeypatch, "photos")
    assert (decodes, processes) == ([True] * 6, [False] * 6)


def test_workers_decode_audio(watch, monkeypatch):
    for part in ctc_parts():
        part.save_pretrained("model")
    Path("sounds").mkdir()
    for number in range(4):
        samples = np.random.default_rng(number).integers(-9000, 9000, 4000)
        Path(f"sounds/{number}.wav").write_bytes(as_wav(samples))
    in_worker = watch(hub_tasks, "decode_audio")
    predict_with_workers(monkeypatch, "sounds")
    assert in_worker == [True] * 4


def test_a_fine_tuned_classifier_starts_a_run_with_a_new_class():
    save_bert("Sequence", ["bad", "good"])
    texts = [f"w{n % 50} w{n // 7} w3 w4" for n in range(60)]
    options = {"label": "label", "steps": 2, "show": len}
    first = coterie.finetune("model", table(text=texts, label=["b", "c"] * 30), **options)
    rows = table(text=texts, label=["a", "b", "c"] * 20)
    options |= {"lr": 1e-12, "overrides": {"optimizer.with.head_lr": 1e-12}}
    second = coterie.finetune("model", rows, start_from=first, **options)
    old, new = (load_file(each.folder / "best.safetensors") for each in (first, second))
    assert max(len(new[name]) - len(old[name]) for name in old) == 1
    for name, value in old.items():
        torch.testing.assert_close(new[name][: len(value)], value)
