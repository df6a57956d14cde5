"""Downloads survive the failures of real networks, or name them."""

from __future__ import annotations

import errno
import shutil
import socket
import ssl
from email.utils import formatdate
from pathlib import Path
from types import SimpleNamespace

import pytest

from coterie.data.pretrained import gguf_files, load_tokenizer, model_files
from coterie.data.pretrained.chat_settings import stop_token_ids
from coterie.data.pretrained.hub import repository, retries
from coterie.data.pretrained.hub.failures import DownloadError, classify, demanded_wait_s
from coterie.data.pretrained.model_files import download_file
from coterie.data.pretrained.weights_hub import hub_files
from coterie.data.pretrained.whole_model import load_model
from coterie.errors import JobError
from tests.support.llm.hub_cache import empty_machine as empty_machine
from tests.support.llm.hub_cache import save_model
from tests.support.llm.hub_weights import COMMIT, constants, use_endpoint
from tests.support.llm.hub_weights import hub as hub

CONTENT = bytes(range(256)) * 16
FOREVER = 200


@pytest.fixture(autouse=True)
def file(empty_machine):
    Path("base").mkdir()
    Path("base/m.gguf").write_bytes(CONTENT)


def download():
    gguf_files._download.cache_clear()
    return gguf_files.find_parts("org/base/m.gguf")[0].read_bytes()


@pytest.mark.parametrize("method", ["GET", "HEAD"])
def test_an_outage_of_several_minutes_is_awaited(hub, method, capsys):
    hub.faults[method] = [503, "drop", 500, 408, 429, 502, "drop", 504] * 2
    assert download() == CONTENT
    assert hub.clock.now_s > 180
    assert capsys.readouterr().err.count("It is retried") == 1


def test_progress_renews_the_patience_and_no_byte_is_sent_twice(hub):
    hub.faults["GET"] = ["cut", *[503] * 15] * 5
    assert (download(), hub.sent_bytes) == (CONTENT, len(CONTENT))
    assert hub.clock.now_s > retries.PATIENCE_S


@pytest.mark.parametrize("change", ["nothing", "damage", "no ranges", "no links"])
def test_the_next_command_continues_a_failed_download(hub, monkeypatch, change):
    hub.faults["GET"] = ["cut", *["drop"] * FOREVER]
    with pytest.raises(DownloadError, match=r"connection keeps failing.*continue.*HF_ENDPOINT"):
        download()
    hub.faults.clear()
    hub.has_ranges = change != "no ranges"
    monkeypatch.setattr(constants, "HF_HUB_DISABLE_SYMLINKS", change == "no links")
    if change == "damage":
        next(Path("hub").rglob("*.incomplete")).write_bytes(bytes(len(CONTENT) // 2))
    assert download() == CONTENT
    assert hub.sent_bytes / len(CONTENT) == {"damage": 2, "no ranges": 1.5}.get(change, 1)


def test_a_damaged_file_is_downloaded_again(hub):
    hub.faults["GET"] = ["damage"]
    assert (download(), hub.sent_bytes) == (CONTENT, 2 * len(CONTENT))


@pytest.mark.parametrize(("fault", "has_lengths"), [("damage", True), ("cut", False), (200, True)])
def test_a_damaged_file_is_named_and_never_cached(hub, fault, has_lengths):
    hub.has_lengths = has_lengths
    hub.faults["GET"] = [fault] * FOREVER
    with pytest.raises(DownloadError, match=r"m\.gguf.*arrived damaged.*HF_ENDPOINT"):
        download()
    hub.faults.clear()
    assert download() == CONTENT


def test_a_file_that_the_user_has_downloaded_is_kept(hub):
    from huggingface_hub import hf_hub_download

    hub.has_lengths = False
    hub.faults["GET"] = ["damage"]
    own = Path(hf_hub_download("org/base", "m.gguf")).read_bytes()
    assert download() == own


@pytest.mark.parametrize("header", [{"Retry-After": "200"}, {"RateLimit": '"resolvers";r=0;t=200'}])
def test_a_rate_limit_is_awaited_with_one_request(hub, header):
    hub.faults["GET"] = [(429, header)]
    assert download() == CONTENT
    assert 200 < hub.clock.now_s <= 201
    assert [request.split()[0] for request in hub.requests] == ["HEAD", "GET", "GET"]


def test_retry_after_may_be_a_date():
    headers = {"Date": formatdate(1000, usegmt=True), "Retry-After": formatdate(1090, usegmt=True)}
    assert demanded_wait_s(headers) == 90


@pytest.mark.parametrize(
    ("fault", "problem"),
    [
        ((429, {"Retry-After": "3600"}), "rate limit was reached. Try again in 3600 s"),
        ((403, {"X-Error-Code": "GatedRepo"}), "is gated"),
        ((401, {"X-Error-Code": "RepoNotFound"}), "nor a repository"),
        (403, "refused with status 403.*HF_ENDPOINT"),
        (200, "did not come from the Hub"),
    ],
)
def test_a_hopeless_request_is_not_repeated(hub, fault, problem):
    hub.faults[""] = [fault] * FOREVER
    with pytest.raises(JobError, match=problem):
        download()
    assert hub.clock.now_s == 0


def test_a_machine_without_a_connection_soon_gives_up_or_uses_its_cache(hub, monkeypatch):
    download()
    retries.hub_has_responded.clear()
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        use_endpoint(f"http://127.0.0.1:{closed.getsockname()[1]}", monkeypatch)
        assert (download(), hub.clock.now_s) == (CONTENT, 0)
        with pytest.raises(DownloadError, match=r"cannot be reached.*HF_ENDPOINT"):
            download_file("org/base", None, "other.gguf")
    assert 0 < hub.clock.now_s <= retries.FIRST_CONTACT_S


@pytest.mark.parametrize("silent", ["/api/", "HEAD", "GET /org"])
def test_a_silent_connection_is_replaced(hub, monkeypatch, silent):
    monkeypatch.setattr(retries, "SILENCE_TIMEOUT_S", 0.2)
    monkeypatch.setattr(constants, "HF_HUB_DOWNLOAD_TIMEOUT", 0)
    monkeypatch.setattr(constants, "HF_HUB_ETAG_TIMEOUT", 0)
    hub.faults[silent] = ["silence"]
    folder = model_files.complete_snapshot("org/base", None, True, lambda file: True)
    assert (folder / "m.gguf").read_bytes() == CONTENT


@pytest.mark.parametrize("variable", ["HF_HUB_ETAG_TIMEOUT", "HF_HUB_DOWNLOAD_TIMEOUT"])
def test_a_time_out_that_stands_for_never_does_not_overflow(hub, monkeypatch, variable):
    monkeypatch.setattr(constants, variable, 10**12)
    assert download() == CONTENT


def test_a_full_disk_is_named_before_the_download(hub, monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(free=10))
    with pytest.raises(DownloadError, match=r"disk is full.*are needed in.*HF_HOME"):
        download()
    assert hub.sent_bytes == 0


def test_a_disk_that_fills_up_is_named(hub, monkeypatch):
    def fail(descriptor):
        raise OSError(errno.EDQUOT, "Disk quota exceeded")

    save_model(Path("base"))
    monkeypatch.setattr(repository.os, "fsync", fail)
    with pytest.raises(DownloadError, match=r"disk is full \(Disk quota"):
        load_model("org/base", "AutoModelForCausalLM")


def test_an_untrusted_certificate_is_not_retried():
    error = type("ConnectError", (Exception,), {})()
    error.__context__ = ssl.SSLCertVerificationError()
    assert "SSL_CERT_FILE" in classify(error).problem
    assert not classify(error).is_temporary


def test_a_file_that_cannot_be_downloaded_is_not_taken_for_absent(hub):
    save_model(Path("base"))
    Path("base/chat_template.jinja").write_text("{{ messages }}")
    for file, load in {
        "chat_template.jinja": lambda: load_tokenizer("org/base"),
        "generation_config.json": lambda: stop_token_ids("org/base", None),
        "index.json": lambda: hub_files("org/base", COMMIT),
        "00001-of": lambda: load_model("org/base"),
    }.items():
        shutil.rmtree("hub", ignore_errors=True)
        hub.faults = {file: [503] * FOREVER}
        with pytest.raises(DownloadError, match="responds with status 503"):
            load()
    hub.faults = {"chat_template.jinja": [503] * 12}
    assert load_tokenizer("org/base").chat_template == "{{ messages }}"


def test_a_loaded_model_opens_offline_in_every_way(hub, monkeypatch):
    expected = save_model(Path("base")).lm_head.weight
    Path("base/trainer_state.json").write_text("{}")
    load_tokenizer("org/base")
    load_model("org/base")
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    assert load_tokenizer("org/base")
    for source in ("org/base", model_files.download.__wrapped__("org/base")):
        assert load_model(source).lm_head.weight.equal(expected)


def test_a_mirror_that_cannot_list_files_still_provides_a_tokenizer(hub):
    save_model(Path("base"))
    hub.faults["/api/"] = [404] * FOREVER
    assert load_tokenizer("org/base")


@pytest.mark.parametrize("code", [{}, {"X-Error-Code": "GatedRepo"}])
def test_the_hub_explains_why_it_denies_access(hub, code):
    hub.faults[""] = [(403, code | {"X-Error-Message": "Your request awaits a review."})] * FOREVER
    with pytest.raises(JobError, match="awaits a review"):
        download()


def test_a_download_continues_after_its_link_has_expired(hub):
    hub.faults["GET"] = ["cut", 403] * 5
    assert (download(), hub.sent_bytes) == (CONTENT, len(CONTENT))


def test_a_lasting_refusal_keeps_the_partial_file_until_the_whole_one_arrives(hub):
    hub.faults["GET"] = ["cut", *[403] * FOREVER]
    with pytest.raises(JobError, match="status 403"):
        download()
    assert any(Path("hub").rglob("*.incomplete"))
    hub.faults["GET"] = [403] * 4
    assert download() == CONTENT
    assert not any(Path("hub").rglob("*.incomplete"))


def test_a_mirror_without_an_api_is_named(hub):
    hub.faults["/api/"] = [404] * FOREVER
    with pytest.raises(JobError, match=r"does not list its files.*HF_ENDPOINT"):
        model_files.download.__wrapped__("org/base")
