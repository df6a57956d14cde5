"""The page of a model that does not chat, in a real browser."""

# ruff: noqa: F811 (the fixtures are imported)

from __future__ import annotations

import contextlib
import json
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from coterie.data.samples.arrays import TensorSpec
from coterie.serving.http.access import Access
from coterie.serving.loading.open import open_model
from tests.support.asgi import SumModel
from tests.support.http_server import Waiting, serving
from tests.support.private_network import private_network
from tests.support.served_pages import (  # noqa: F401
    CHROMIUM,
    PHONE,
    TOKEN,
    browser,
    enter_token,
    error_of,
    is_too_wide,
    page,
    predict,
    printed,
    run_command,
    shared_server,
    show,
)

pytestmark = pytest.mark.processes
VISIT = {"day": "2024-02-15", "time": "14:30", "weight": "85,5", "job": "nurse", "note": "a, b\nc"}
SUMS = [[["output_0", "output_1"], ["6.0", "-6.0"]]]
VISITOR = """
import sys
from playwright.sync_api import sync_playwright

chromium, url, token = sys.argv[1:]
with sync_playwright() as playwright:
    page = playwright.chromium.launch(executable_path=chromium, args=["--disable-gpu"]).new_page()
    page.set_default_timeout(300_000)
    page.goto(url)
    print(page.text_content("#error:not(:empty)"))
    page.get_by_label("Access token").fill(token)
    page.keyboard.press("Enter")
    page.get_by_label("job").fill("nurse")
    page.click("#predict")
    print("The class is", page.locator("td").first.text_content())
    page.click("text=Prometheus metrics")
    print(page.text_content("dialog pre"))
"""


class FileSize(SumModel):
    """Predicts whether a file has more than 100 bytes."""

    logits = frozenset({"output"})

    def predict(self, inputs):
        return {"output": np.array([[100, len(file)] for file in inputs["input"]], np.float32)}


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    rng = np.random.default_rng(0)
    days = np.arange("2024-01-01", "2024-04-30", dtype="M8[D]")
    words = [a + b for a in ("back", "head", "knee", "neck") for b in ("", "s", "ache", "pain")]
    visits = [
        f"{days[n * 7 % 120]},{8 + n % 9:02}:{n * 7 % 60:02},{rng.uniform(50, 100):.1f},"
        f"{('clerk', 'nurse')[n % 2]},{' '.join(rng.choice(words, 9))},{('low', 'high')[n % 2]}"
        for n in range(120)
    ]
    sales = [f"{day},Köln,{50 + 9 * (n % 7) + rng.normal():.1f}" for n, day in enumerate(days)]
    sales += [f"{day},Bonn,{20 + 2 * (n % 7) + rng.normal():.1f}" for n, day in enumerate(days)]
    with contextlib.chdir(folder := tmp_path_factory.mktemp("pages")):
        Path("visits.csv").write_text("\n".join([f"{','.join(VISIT)},risk", *visits]))
        Path("sales.csv").write_text("\n".join(["day,shop,sold", *sales]), "utf-8")
        run_command("train visits.csv --label risk --epochs 8")
        run_command("train sales.csv --label sold --forecast 5 --series shop --epochs 1")
    return folder


@pytest.fixture
def folder(trained, monkeypatch):
    monkeypatch.chdir(trained)
    return trained


def fill(page, **values):
    for name, value in values.items():
        page.get_by_label(name).fill(value)


def refusal(page):
    page.click("#predict")
    error = error_of(page)
    assert page.text_content("#result") == ""
    return error


@pytest.mark.slow
def test_dates_times_texts_and_decimal_commas_give_what_predict_prints(folder, page, show):
    Path("new.csv").write_text('day,time,weight,job,note\n2024-02-15,14:30,85.5,nurse,"a, b\nc"')
    show(open_model("visits"))
    for name, value in VISIT.items():
        page.get_by_label(name).press_sequentially(value)
    chosen, classes = predict(page)
    assert chosen == printed("visits new.csv")
    assert [row[0] for row in classes] == ["class", "high", "low"]
    assert page.text_content("#weights").startswith("Weights from training step ")
    assert page.locator("option").evaluate_all("all => all.map(o => o.value)") == ["clerk", "nurse"]


@pytest.mark.slow
def test_the_server_judges_each_cell(folder, page, show):
    page.set_viewport_size(PHONE)
    show(open_model("visits"))
    fill(page, job="nures")  # The other values are missing.
    predict(page)
    assert "'nures'" in page.text_content("#result p")
    assert not is_too_wide(page)
    fill(page, weight="abc")
    assert refusal(page) == (
        "The field weight has 'abc', where a number is needed. "
        "Correct the value, or leave it empty."
    )
    fill(page, weight="80", day="2024-02-30")
    assert "The field day has '2024-02-30', where" in refusal(page)


@pytest.mark.slow
def test_a_forecast_takes_a_history_and_shows_the_whole_horizon(folder, page, show):
    wanted = printed("sales sales.csv")
    assert len(wanted) == 1 + 2 * 5
    page.set_viewport_size(PHONE)
    show(open_model("sales"))
    assert "Choose a CSV file, or paste the rows." in refusal(page)
    page.get_by_label("history").set_input_files("sales.csv")
    assert predict(page) == [wanted]
    assert not is_too_wide(page)
    num_lines = page.locator("td bdi").evaluate_all(
        "all => all.map(e => e.getClientRects().length)"
    )
    assert {*num_lines} == {1}
    assert page.locator("#result section").evaluate("e => e.scrollWidth <= e.clientWidth")
    page.click("text=Paste the history instead")
    assert page.text_content("#result") == ""
    # A spreadsheet copies its cells with tabs.
    page.get_by_label("paste").fill(Path("sales.csv").read_text("utf-8").replace(",", "\t"))
    assert predict(page) == [wanted]
    page.get_by_label("paste").fill("day,shop\n2024-01-01,Bonn")
    assert "sold" in refusal(page)
    workbook = {"name": "a.xlsx", "mimeType": "application/zip", "buffer": b"PK\3\4\xff"}
    page.get_by_label("history").set_input_files(workbook)
    assert "Choose a CSV file" in refusal(page)


def test_a_result_is_shown_only_beside_its_input(page, show, tmp_path):
    Image.new("L", (1, 1)).save(small := tmp_path / "small.png")
    Image.effect_noise((30, 30), 50).save(large := tmp_path / "large.png")
    show(FileSize((TensorSpec("input", "BYTES", (-1,), "image"),), class_names=("<b>", "large")))
    assert "Choose an image file." in refusal(page)
    page.get_by_label("input").set_input_files(small)
    assert predict(page)[0][1] == ["<b>", "1"]
    page.get_by_label("input").set_input_files(large)
    assert page.text_content("#result") == ""
    assert predict(page)[0][1] == ["large", "1"]
    assert page.locator("meter").evaluate_all("all => all.map(m => m.value)") == [1, 0]
    large.unlink()
    assert "large.png has changed or cannot be read" in refusal(page)


@pytest.mark.slow
def test_a_late_result_is_dropped_if_the_input_has_changed(page, show):
    show(model := Waiting())
    with page.expect_request("**/predict"):
        page.click("#predict")
    assert model.has_begun.wait(60)
    with page.expect_event("requestfailed"):
        fill(page, input="[1, 2, 3]")
    model.may_end.set()
    assert page.text_content("#result") == page.text_content("#error") == ""
    assert predict(page) == SUMS


@pytest.mark.slow
def test_drawing_fills_in_the_pixels_and_removes_the_result(page, show):
    show(SumModel((TensorSpec("input", "FP32", (-1, 1, 8, 8)),)))
    assert predict(page)[0][1][0] == "0.0"
    page.click("canvas")
    assert page.text_content("#result") == ""
    drawn = sum(json.loads(page.input_value("textarea")))
    assert float(predict(page)[0][1][0]) == pytest.approx(drawn) != 0


def test_a_wrong_token_is_named_and_the_right_one_opens_the_metrics(page, show):
    server = show(SumModel(), TOKEN)
    assert "needs an access token" in error_of(page)
    for wrong in ("another-token", "密码"):
        enter_token(page, wrong)
        assert "token is wrong. Enter the token that `coterie serve` has printed" in error_of(page)
    enter_token(page, f" {TOKEN} ")
    fill(page, input="[1, 2, 3]")
    assert predict(page) == SUMS
    for link, text in ("metrics", "coterie_request"), ("OpenAPI", '"openapi": "3.1.0"'):
        page.click(f"text={link}")
        assert text in page.text_content("dialog[open] pre")
        page.click("dialog[open] button")
    server._app.access = Access("after-a-restart")
    assert "token is wrong" in refusal(page)
    enter_token(page, "after-a-restart")
    page.wait_for_selector("[type=password]", state="hidden")
    assert predict(page) == SUMS


@pytest.mark.slow
def test_a_server_that_has_ended_is_named(page, shared_server):
    with serving(SumModel()) as (port, _):
        page.goto(f"http://127.0.0.1:{port}")
        predict(page)
    assert f"127.0.0.1:{port} is not responding. Check that `coterie serve`" in refusal(page)


@pytest.mark.slow
def test_a_server_that_falls_silent_is_named_until_it_responds(page, show):
    page.clock.install()
    show(model := Waiting())
    fill(page, input="[1, 2, 3]")
    page.route("**/livez", lambda route: route.abort("addressunreachable"))
    page.click("#predict")
    page.clock.run_for(10_000)
    assert "is not responding" in error_of(page)
    model.may_end.set()
    page.wait_for_selector("#result table")
    assert page.text_content("#error") == ""


@pytest.mark.slow
@pytest.mark.skipif(not CHROMIUM, reason="needs chromium on PATH")
def test_the_page_works_from_a_second_host(trained, tmp_path):
    pytest.importorskip("playwright")
    with private_network(tmp_path, "server", "laptop") as (host, laptop):
        server = host.start("serve", trained / "runs/visits", "--host", "0.0.0.0", "--port", 8080)
        token = server.await_output(r"Clients need the token (\S+)")[1]
        visitor = laptop.python("-c", VISITOR, CHROMIUM, f"http://{host.address}:8080", token)
        assert visitor.wait() == 0, visitor.output
    assert "needs an access token" in visitor.output
    assert "The class is high" in visitor.output
    assert "coterie_request" in visitor.output
