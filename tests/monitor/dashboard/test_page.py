"""The page in a real browser."""

import json
import shutil
from urllib.parse import urlsplit

import pytest

from coterie.monitor.dashboard.catalog import RunCatalog
from coterie.pool.dashboard import DashboardQueue
from coterie.pool.queue import Queue, Submission
from coterie.runs.folder.run_lock import exclusive_use
from tests.support.dashboard import TOKEN, append, dashboard_of, event, stored_run, unequal_run
from tests.support.virtual_pool import built_in_plan

CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser")
TIMEOUT_MS = 120_000
pytestmark = [
    pytest.mark.processes,
    pytest.mark.skipif(not CHROMIUM, reason="needs chromium on PATH"),
    pytest.mark.slow,
]


@pytest.fixture(scope="module")
def browser():
    api = pytest.importorskip("playwright.sync_api")
    with api.sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=CHROMIUM, args=["--disable-gpu"])


@pytest.fixture
def page(browser, monkeypatch):
    """A page that may neither raise nor ask any other host."""
    monkeypatch.setattr("coterie.monitor.dashboard.app.UPDATE_S", 0.05)
    page, errors, hosts = browser.new_page(), [], set()
    page.set_default_timeout(TIMEOUT_MS)
    page.on("pageerror", lambda error: errors.append(error.stack))
    page.on("console", lambda line: "Security Policy" in line.text and errors.append(line.text))
    page.on("request", lambda request: hosts.add(urlsplit(request.url).hostname))
    yield page
    page.close()
    assert (errors, hosts) == ([], {"127.0.0.1"})


@pytest.fixture
def url(tmp_path):
    with dashboard_of(RunCatalog(runs=tmp_path)) as url:
        yield url


def see(page, selector, text=""):
    found = page.locator(selector, has_text=text).first
    found.wait_for()
    return found


def test_runs_of_the_first_release_are_shown_and_compared(page, url, tmp_path):
    for name in ("drill", "digits", "scripts"):
        stored_run(name, tmp_path)
    page.goto(f"{url}?run=drill#token={TOKEN}")
    see(page, "#summary", "0.8115")
    assert TOKEN not in page.url
    assert page.locator("#stop").is_hidden()
    see(page, "summary", "40,685").press("Enter")
    see(page, "details[open] li", "agent-1 is left out")
    page.select_option("#compare", "digits")
    see(page, "figure .legend", "drill 0.2748")
    page.select_option("#run", "scripts")
    see(page, "[data-task=bob]").press("Enter")
    updates = page.get_by_label("Knowledge updates").inner_text()
    assert ("cid → bob" in updates, "cid → ann" in updates) == (True, False)
    page.go_back()
    see(page, "#compared button", "digits")


def test_updates_leave_focus_and_open_details_and_texts_stay_texts(page, url, tmp_path):
    page.goto(f"{url}#token={TOKEN}")
    see(page, "#notice", "no runs yet")
    folder, name = append(tmp_path / "a & b", *unequal_run()), "<em>pi</em>"
    assert "50% / 25%" in see(page, "#agents tr", "straggler").inner_text()
    see(page, "summary").press("Enter")
    append(
        folder,
        event("agent", 16, member=name, state="lost", reason="killed"),
        event("decision", 16, number=2, cause=name, reasons=[name]),
        event("scores", 17, metrics={name: 1, "return": -7.5}),
    )
    see(page, "figure:has-text('Return')", "-7.5target 9")
    see(page, "#agents th", name)
    see(page, "details[open] summary:focus", "first plan")
    assert page.locator("em").count() == 0
    chart = page.get_by_label("Training loss")
    chart.press("End")
    see(page, ".tip", f"lost: {name}: killed")
    page.get_by_text("By time").press("Enter")
    page.get_by_text("Log scale").press("Enter")
    chart.press("Home")
    chart.press("ArrowRight")
    see(page, "figure", "Training loss2 s 0.5")

    area = chart.locator(".u-over")
    left, middle, right = (
        {"x": x * area.bounding_box()["width"], "y": 50} for x in (0.02, 0.5, 0.9)
    )
    area.drag_to(area, source_position=middle, target_position=right)
    area.hover(position=left)
    see(page, "figure", "Training loss6 s")
    area.dblclick()
    area.hover(position=left)
    see(page, "figure", "Training loss1 s")


def test_best_score_learning_rate_settings_and_runs_are_shown(page, url, tmp_path):
    best = {"path": "a/best.safetensors", "metric": "f1", "value": 0.75, "step": 8}
    for name, rate in (("a", 0.1), ("<em>b", 0.02)):
        settings = {"note": "<em>x</em>", "api_key": "s3cret", "lr": rate}
        append(
            tmp_path / name,
            event("run", settings=settings),
            event("best", 1, **best),
            event("progress", 2, steps=9, loss=0.5, learning_rate=rate),
            event("scores", 3, steps=9, metrics={"f1": None}),
        )
    page.goto(f"{url}?run=a#token={TOKEN}")
    see(page, "#summary", "F1NaNlatest evaluationBest f10.75at step 8")
    see(page, "figure:has-text('Learning rate')", "0.1")
    see(page, "#settings", "note<em>x</em>api_key***lr0.1")
    see(page, "#runs [data-label='Settings that differ']", "lr=0.02")
    page.get_by_label("Compare <em>b").click()
    see(page, "#settings tbody", "lr0.10.02")
    see(page, "#runs [data-show]", "<em>b").click()
    see(page, "#summary", "learning rate 0.02")
    assert page.locator("em").count() == 0


def test_the_queue_links_to_runs_of_other_projects_and_stop_cancels_a_job(page, tmp_path):
    queue = Queue(tmp_path / "pool")
    projects = [tmp_path / name for name in ("here", "<em>there")]
    values = {"words": ["train", "s3cret"], "run_folder": "runs/net"}
    submissions = [
        Submission(folder=str(each), workspace=built_in_plan(queue.folder), **values)
        for each in projects
    ]
    queue.add(submissions, 0)
    queue.update(2, {}, reason="It waits for <em>net</em>.")
    catalog = RunCatalog(runs=projects[0] / "runs", pool=DashboardQueue(queue))
    with dashboard_of(catalog) as url:
        page.goto(f"{url}#token={TOKEN}")
        see(page, "#queue", "It waits for <em>net</em>.")
        see(page, "#queue", "No pool is running")
        for project, loss in zip(projects, (0.25, 0.75), strict=True):
            append(project / "runs/net", event("run"), event("progress", 2, steps=9, loss=loss))
        for job in (1, 2):
            queue.record_turns({"<em>pi": job})
        see(page, "#queue tr:has-text('<em>pi') .turns i:nth-child(2)", "net")
        see(page, "#queue tr:has-text('It waits') button.link").click()
        see(page, "#summary", "0.75")
        page.click("#stop")
        see(page, "dialog", "cancels its job")
        page.click("#confirm")
        see(page, "#queue .pill", "cancelled")
        for action in ("high", "cancel", "resume", "stop"):
            see(page, f"[data-job='1'][data-action={action}]").click()
        see(page, "#queue tr:has-text('high') .pill", "stopped")
        assert page.locator("em").count() == 0
    assert [each.state for each in queue.entries()] == ["queued", "cancelled"]
    assert "s3cret" not in json.dumps(catalog.queue())


def test_a_phone_asks_for_the_token_and_shows_a_server_in_both_themes(page, url, tmp_path):
    replicas = {"replica-0": {"per_s": 412, "open": 3, "answer_s": 0.01}}
    append(tmp_path / "unequal", *unequal_run())
    append(
        tmp_path / "server",
        event("agent", member="replica-0", state="ready"),
        event("run", model="digits", version="40", url="http://here"),
        event("serving", 2, per_s=412, median_s=0.003, p99_s=0.012, replicas=replicas),
    )
    page.set_viewport_size({"width": 340, "height": 700})
    page.emulate_media(color_scheme="dark")
    page.goto(f"{url}?run=server")
    for token, answer in (("wrong", "not valid for"), (TOKEN, "99th percentile 12 ms")):
        page.fill("#token", token)
        page.keyboard.press("Enter")
        see(page, "main", answer)
    see(page, "[data-theme=dark] #serving tr", "412")
    page.click("#theme")
    with exclusive_use(tmp_path / "unequal"):
        page.goto(f"{url}?run=unequal")
        see(page, "[data-theme=light] #stop")
        assert page.evaluate("document.documentElement.scrollWidth") == 340


def test_the_buttons_save_and_stop_a_real_run_which_is_shown_afterwards(page, desk, monkeypatch):
    monkeypatch.setenv("COTERIE_DASHBOARD_PORT", "0")
    job = desk.job(until={"minutes": 10}, checkpoint_every_s=999)
    run = desk.start("train", job, "--dashboard", "--runs", desk.runs)
    link = run.stdout.readline().split()[-1]
    page.goto(link)
    desk.await_event(lambda each: each["kind"] == "work")
    see(page, "#agents [data-label=Memory] span", "B")
    page.click("#save")
    saved = desk.await_event(lambda each: each["kind"] == "checkpoint")
    see(page, "#message", f"Saved step {saved['step']:,}.")
    page.click("#stop")
    page.press("#confirm", "Enter")
    done = desk.finish(run)
    assert (done.code, done.err, desk.events()[-1]["resumable"]) == (130, "", True)
    see(page, "#notice", "coterie dashboard small")
    see(page, "#state", "interrupted")
    live = page.inner_text("#sections")

    command = desk.start("dashboard", "small", "--json")
    page.goto(json.loads(command.stdout.readline())["url"])
    see(page, "#state", "interrupted")
    assert page.inner_text("#sections") == live
    command.terminate()
    assert desk.finish(command).code == 0
