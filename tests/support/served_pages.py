"""Opens the pages of `coterie serve` in Chromium. Test modules import the fixtures."""

from __future__ import annotations

import csv
import shutil
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from urllib.parse import urlsplit

import pytest

from coterie.serving.http import server as server_module
from coterie.serving.http.access import Access
from tests.support.asgi import SumModel
from tests.support.commands import coterie
from tests.support.http_server import serving

CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser")
TIMEOUT_MS = 100_000
PHONE = {"width": 360, "height": 640}
TOKEN = "the-right-token"


@pytest.fixture(scope="module")
def browser():
    if not CHROMIUM:
        pytest.skip("needs chromium on PATH")
    with pytest.importorskip("playwright.sync_api").sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=CHROMIUM, args=["--disable-gpu"])


@pytest.fixture
def page(browser):
    """A page that may neither raise an error nor contact another host."""
    page, errors, hosts = browser.new_page(), [], set()
    page.set_default_timeout(TIMEOUT_MS)
    page.on("pageerror", lambda error: errors.append(error.stack))
    page.on("console", lambda line: "Security Policy" in line.text and errors.append(line.text))
    page.on("request", lambda request: hosts.add(urlsplit(request.url).hostname))
    yield page
    page.close()
    assert (errors, hosts - {None}) == ([], {"127.0.0.1"})


@pytest.fixture(scope="module")
def shared_server():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(server_module, "HAND_OVER_S", 0)
        with serving(SumModel()) as (port, server):
            yield f"http://127.0.0.1:{port}/", server


@pytest.fixture
def show(page, shared_server):
    """A function that serves a model, opens its page, and returns the server."""
    url, server = shared_server

    def show(model, token=""):
        server._app.access = Access(token)
        server._app.replace_model(model)
        page.goto(url)
        page.wait_for_selector("[type=password]" if token else f"h1:text-is('{model.name}')")
        return server

    return show


@contextmanager
def unreachable(page, server):
    """Cut the server's connections, and let new requests fail as they do if it has ended."""
    page.route("**/*", lambda route: route.abort("connectionrefused"))
    for connection in [*server.server_state.connections]:
        connection.loop.call_soon_threadsafe(connection.transport.abort)
    yield
    page.unroute("**/*")


def error_of(page):
    return page.locator("#error:not(:empty)").text_content()


def enter_token(page, token):
    page.get_by_label("Access token").fill(token)
    page.keyboard.press("Enter")


def predict(page):
    """Press Predict, and return each table of the result as rows of texts."""
    page.get_by_role("button", name="Predict").click()
    page.wait_for_selector("#result section, #error:not(:empty)")
    assert page.text_content("#error") == ""
    rows = "table => [...table.rows].map(row => [...row.cells].map(cell => cell.textContent))"
    return [table.evaluate(rows) for table in page.locator("#result table").all()]


def run_command(command):
    """Run a command in another thread, because Playwright occupies the event loop of this one."""
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(coterie, command).result().stdout


def printed(arguments):
    """Return the rows that `coterie predict` prints."""
    return [*csv.reader(run_command(f"predict {arguments}").splitlines())]


def is_too_wide(page):
    return page.evaluate("document.documentElement.scrollWidth > innerWidth")
