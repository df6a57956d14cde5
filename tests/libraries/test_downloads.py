"""Downloads are checked before they enter the cache, and their failures are named."""

from __future__ import annotations

import errno
import hashlib
import logging
import operator
import shutil
import socket
import ssl
import threading
from pathlib import Path
from types import SimpleNamespace

import pytest

from coterie.cluster.transport.fetch.messages import ModelListing
from coterie.data.pretrained import gguf_files, load_tokenizer, model_files
from coterie.data.pretrained.base_model import PINNED, hub_commit
from coterie.data.pretrained.chat_settings import stop_token_ids
from coterie.data.pretrained.hub import repository
from coterie.data.pretrained.hub.failures import DownloadError, classify
from coterie.data.pretrained.hub.parallel import in_parallel
from coterie.data.pretrained.model_files import download_file
from coterie.data.pretrained.weights_hub import HubFile, hub_files
from coterie.data.pretrained.whole_model import load_model
from coterie.errors import JobError
from tests.support.llm.hub_cache import empty_machine as empty_machine
from tests.support.llm.hub_cache import save_model
from tests.support.llm.hub_weights import COMMIT, constants, use_endpoint, wait_for_downloads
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


def stored_bytes():
    """Return the size of the repository's files in the cache, apart from references."""
    paths = Path("hub/models--org--base").rglob("*")
    files = [path for path in paths if path.is_file() and not path.is_symlink()]
    return sum(path.stat().st_size for path in files if path.parent.name != "refs")


def git_object_id(algorithm):
    return lambda data: hashlib.new(algorithm, b"blob %d\0" % len(data) + data).hexdigest()


@pytest.mark.parametrize("faults", [{"HEAD": [503, "drop", 429]}, {"GET": ["drop", "cut", 429]}])
@pytest.mark.parametrize("has_links", [True, False])
def test_a_file_arrives_despite_short_failures(hub, monkeypatch, faults, has_links):
    monkeypatch.setattr(constants, "HF_HUB_DISABLE_SYMLINKS", not has_links)
    hub.faults = {method: [*each] for method, each in faults.items()}
    assert download() == CONTENT
    assert not any(hub.faults.values())


@pytest.mark.parametrize("is_abandoned", [True, False])
def test_only_an_awaited_download_reports_its_retries(hub, caplog, monkeypatch, is_abandoned):
    monkeypatch.setattr(logging.getLogger("huggingface_hub"), "handlers", [caplog.handler])
    monkeypatch.setattr(logging.getLogger("huggingface_hub"), "propagate", False)
    hub.faults["GET"] = ["cut"]
    has_started, may_download, has_ended = (threading.Event() for _ in range(3))

    def download_later():
        has_started.set()
        may_download.wait()
        try:
            download_file("org/base", None, "m.gguf")
        finally:
            has_ended.set()

    def fail():
        has_started.wait()
        raise JobError("Another file has failed.")

    if is_abandoned:
        with pytest.raises(JobError):
            in_parallel(operator.call, [download_later, fail])
        may_download.set()
    else:
        in_parallel(operator.call, [download_later, may_download.set])
    has_ended.wait()
    assert not hub.faults["GET"]
    assert caplog.text.count("Trying to resume") == (0 if is_abandoned else 1)


def test_a_range_continues_where_its_response_broke_off(hub):
    hub.faults["GET"] = ["cut", 503, "cut", "drop"]
    chunks = HubFile("org/base", COMMIT, "m.gguf").chunks(range(100, 4000))
    assert (b"".join(chunks), hub.sent_bytes) == (CONTENT[100:4000], 3900)


@pytest.mark.parametrize("has_lengths", [True, False])
def test_a_range_that_never_ends_is_named(hub, has_lengths):
    hub.has_lengths = has_lengths
    hub.faults["GET"] = ["cut"] * FOREVER
    with pytest.raises(DownloadError, match=r"connection keeps failing.*HF_ENDPOINT"):
        list(HubFile("org/base", COMMIT, "m.gguf").chunks(range(100, 4000)))


def test_a_new_commit_is_followed_without_downloading_unchanged_files(hub):
    download()
    hub.commit = "d" * 40
    assert download_file("org/base", None, "m.gguf").parent.name == hub.commit
    assert hub.sent_bytes == stored_bytes() == len(CONTENT)
    hub.requests.clear()
    assert download_file("org/base", COMMIT, "m.gguf").read_bytes() == CONTENT
    assert hub.requests == []


def test_a_repository_with_sha256_commits_is_downloaded_and_pinned(hub):
    hub.commit = "e" * 64
    hub.etag = git_object_id("sha256")
    save_model(Path("base"))
    assert model_files.download.__wrapped__("org/base").name == hub.commit
    assert PINNED.fullmatch(hub_commit("org/base", None))
    assert ModelListing(commit=hub.commit).commit == hub.commit


@pytest.mark.parametrize("algorithm", ["sha1", "sha256"])
def test_a_small_file_is_compared_with_its_object_id(hub, algorithm):
    hub.etag = git_object_id(algorithm)
    hub.faults["GET"] = ["damage"]
    with pytest.raises(DownloadError, match="arrived damaged"):
        download()
    assert download() == CONTENT


def test_a_mirror_may_use_etags_that_are_no_digests(hub):
    hub.etag = lambda data: "5f3a-1000"
    assert download() == CONTENT


def test_a_killed_download_leaves_nothing_usable_and_is_cleaned_up(hub, monkeypatch):
    def kill(path, etag):
        raise SystemExit

    hub.faults["GET"] = ["damage"]
    with monkeypatch.context() as patch:
        patch.setattr(repository, "_matches_etag", kill)
        patch.setattr(shutil, "rmtree", lambda *args, **options: None)
        with pytest.raises(SystemExit):
            download()
    assert stored_bytes() >= len(CONTENT)
    assert model_files.cached_file("org/base", COMMIT, "m.gguf") is None
    assert download() == CONTENT
    assert stored_bytes() == len(CONTENT)


def test_an_error_of_the_xet_client_is_not_taken_for_an_absent_file(hub, monkeypatch):
    def fail(*args, **options):
        raise RuntimeError("CAS service error")

    monkeypatch.setattr("huggingface_hub.hf_hub_download", fail)
    with pytest.raises(DownloadError, match=r"CAS service error.*HF_HUB_DISABLE_XET"):
        download()


@pytest.mark.parametrize(("fault", "has_lengths"), [("damage", True), ("cut", False), (200, True)])
def test_a_damaged_file_is_named_and_never_cached(hub, fault, has_lengths):
    hub.has_lengths = has_lengths
    hub.faults["GET"] = [fault] * FOREVER
    with pytest.raises(DownloadError, match=r"m\.gguf.*arrived damaged.*HF_ENDPOINT"):
        download()
    assert stored_bytes() == 0
    hub.faults.clear()
    assert download() == CONTENT


def test_a_file_that_the_user_has_downloaded_is_kept(hub):
    from huggingface_hub import hf_hub_download

    hub.has_lengths = False
    hub.faults["GET"] = ["damage"]
    own = Path(hf_hub_download("org/base", "m.gguf")).read_bytes()
    assert download() == own


@pytest.mark.parametrize("request_part", ["HEAD", "GET /org", "/api/"])
@pytest.mark.parametrize(
    ("fault", "problem"),
    [
        (429, "rate limit was reached.*HF_TOKEN"),
        (402, "download limit of your account"),
        (
            (402, {"X-Error-Code": "EgressLimitReached", "X-Error-Message": "You used 2 TB."}),
            "download limit of your account.*You used 2 TB",
        ),
    ],
)
def test_a_limit_of_the_hub_is_named(hub, request_part, fault, problem):
    save_model(Path("base"))
    hub.faults[request_part] = [fault] * FOREVER
    with pytest.raises(DownloadError, match=problem):
        load_tokenizer("org/base")


@pytest.mark.parametrize(
    ("fault", "problem"),
    [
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


def test_a_machine_without_a_connection_uses_its_cache_or_gives_up(hub, monkeypatch):
    download()
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        use_endpoint(f"http://127.0.0.1:{closed.getsockname()[1]}", monkeypatch)
        assert (download(), hub.clock.now_s) == (CONTENT, 0)
        with pytest.raises(DownloadError, match=r"cannot be reached.*HF_ENDPOINT"):
            download_file("org/base", None, "other.gguf")


def test_a_silent_hub_is_not_awaited_forever(hub, monkeypatch):
    monkeypatch.setattr(repository, "LISTING_TIMEOUT_S", 0.05)
    monkeypatch.setattr(constants, "HF_HUB_ETAG_TIMEOUT", 0)
    hub.faults["/api/"] = ["silence"] * FOREVER
    with pytest.raises(DownloadError, match="connection keeps failing"):
        model_files.complete_snapshot("org/base", None, True, lambda file: True)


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


def test_an_untrusted_certificate_is_named():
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
        wait_for_downloads()  # One of the previous case would put the next file into the cache.
        shutil.rmtree("hub", ignore_errors=True)
        hub.faults = {file: [503] * FOREVER}
        with pytest.raises(DownloadError, match="responds with status 503"):
            load()
    hub.faults = {"chat_template.jinja": [503] * 3}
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


def test_a_mirror_without_an_api_is_named(hub):
    hub.faults["/api/"] = [404] * FOREVER
    with pytest.raises(JobError, match=r"does not list its files.*HF_ENDPOINT"):
        model_files.download.__wrapped__("org/base")
