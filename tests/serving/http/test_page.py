"""The page works without a network, and a browser runs nothing else on it."""

from __future__ import annotations

import base64
import hashlib
import re
import shutil

import pytest

from coterie.serving.http.routes import page_response
from tests.support.asgi import SumModel
from tests.support.http_server import serving

CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser")


@pytest.mark.parametrize("name", ["page.html", "chat.html"])
def test_only_the_script_of_the_page_may_run(name):
    page = page_response(name)
    (script,) = re.findall(rb"<script>(.*?)</script>", page.body, re.DOTALL)
    digest = base64.b64encode(hashlib.sha256(script).digest())
    policy = dict(page.headers)[b"content-security-policy"]
    library = b" 'self'" if name == "chat.html" else b""
    assert b"script-src 'sha256-%b'%b;" % (digest, library) in policy
    assert re.findall(rb"""(?:src|href)=["'](?:https?:)?//""", page.body) == []


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.skipif(not CHROMIUM, reason="needs chromium on PATH")
def test_bars_are_probabilities_and_only_logits_get_them(monkeypatch):
    def shown(model):
        with serving(model) as (port, _):
            page = browser.new_page()
            page.set_default_timeout(120_000)
            page.goto(f"http://127.0.0.1:{port}")
            page.fill("textarea", "[-1, 0, 0]")
            page.click("text=Predict")
            page.wait_for_selector("#outputs table")
            bars = page.eval_on_selector_all("meter", "all => all.map(m => m.value / m.max)")
            return page.locator("td").all_text_contents(), bars

    monkeypatch.setattr("coterie.serving.http.server.HAND_OVER_S", 0)
    api = pytest.importorskip("playwright.sync_api")
    with api.sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=CHROMIUM, args=["--disable-gpu"])
        model = SumModel(class_names=("no", "yes"))
        assert shown(model) == (["yes", "1.000", "no", "-1.000"], [])
        model.logits = frozenset({"output"})
        cells, bars = shown(model)
    assert cells == ["yes", "1.000", "88.1 %", "", "no", "-1.000", "11.9 %", ""]
    assert bars == pytest.approx([0.8808, 0.1192], abs=1e-4)
