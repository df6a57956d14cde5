"""The page in a real browser."""

# ruff: noqa: F811 (the fixtures are imported)

import json
import shlex
import socket
import threading
from contextlib import ExitStack

import pytest

from coterie.monitor.dashboard.app import Dashboard, running
from coterie.monitor.dashboard.catalog import RunCatalog
from coterie.pool.dashboard import DashboardQueue
from coterie.pool.queue import Queue, Submission
from coterie.runs.folder.requests import take_request
from coterie.runs.folder.run_lock import exclusive_use
from tests.support.dashboard import (
    SCRIPT_JOB,
    TOKEN,
    append,
    dashboard_of,
    event,
    job_run,
    queue_of,
    stored_run,
    unequal_run,
)
from tests.support.private_network import private_network
from tests.support.served_pages import CHROMIUM, PHONE, TIMEOUT_MS, browser, page  # noqa: F401
from tests.support.virtual_pool import built_in_plan

pytestmark = pytest.mark.processes
LAPTOP = {"width": 1280, "height": 800}
TRACEBACK = 'Traceback (most recent call last):\n  File "train.py", line 3\nKeyError: <em>'


@pytest.fixture(autouse=True)
def quick_updates(monkeypatch):
    monkeypatch.setattr("coterie.monitor.dashboard.app.UPDATE_S", 0.05)


@pytest.fixture
def url(tmp_path):
    with dashboard_of(RunCatalog(runs=tmp_path)) as url:
        yield url


def see(page, selector, text=""):
    found = page.locator(selector, has_text=text).first
    found.wait_for()
    return found


def catalog_of(queue, project):
    return RunCatalog(runs=project / "runs", pool=DashboardQueue(queue))


def test_clicks_at_the_place_of_a_jobs_cancel_button_cancel_only_that_job(page, tmp_path):
    queue = queue_of(tmp_path, first={}, second={}, third={"after": 1})
    with dashboard_of(catalog_of(queue, tmp_path)) as url:
        page.goto(f"{url}#token={TOKEN}")
        box = page.get_by_label("Cancel: first").bounding_box()
        place = box["x"] + box["width"] / 2, box["y"] + box["height"] / 2
        page.mouse.click(*place)
        see(page, "dialog", "will fail: third")
        page.click("#confirm")
        see(page, "#message", "Cancelling first")
        see(page, ".jobs tbody tr:first-child", "first #1cancelled")
        page.mouse.click(*place)
        assert page.locator("dialog").is_hidden()
    assert [each.state for each in queue.entries()] == ["cancelled", "queued", "queued"]


def test_stop_reaches_the_run_that_it_named_after_going_back(page, url, tmp_path):
    shown, named = (job_run(tmp_path / name, *unequal_run()) for name in ("shown", "named"))
    with exclusive_use(shown), exclusive_use(named):
        page.goto(f"{url}?run=shown#token={TOKEN}")
        page.select_option("#run", "named")
        page.get_by_label("Stop: named").click()
        page.go_back()
        see(page, "#actions [aria-label='Stop: shown']")
        with page.expect_response("**/api/stop?*"):
            page.get_by_role("button", name="Stop named").click()
        assert (take_request(shown, "stop"), take_request(named, "stop")) == (False, True)


@pytest.mark.slow
def test_a_phone_shows_the_name_of_a_run_that_has_buttons(page, url, tmp_path):
    page.set_viewport_size(PHONE)
    with exclusive_use(job_run(tmp_path / "digits", *unequal_run())):
        page.goto(f"{url}#token={TOKEN}")
        see(page, "#actions", "Stop")
        assert page.locator("#run").bounding_box()["width"] > 150


@pytest.mark.slow
def test_a_script_that_cannot_resume_has_no_save_and_a_stop_can_be_declined(page, url, tmp_path):
    progress = event("progress", 1, steps=5, can_resume=False)
    folder = job_run(tmp_path / "script", event("run"), progress, job=SCRIPT_JOB)
    with exclusive_use(folder):
        page.goto(f"{url}#token={TOKEN}")
        see(page, "#actions", "Stop")
        assert page.locator("#actions button").all_inner_texts() == ["Stop"]
        page.click("#actions button")
        see(page, "dialog", "its progress will be lost")
        page.keyboard.press("Escape")
        page.click("#actions button")
        page.get_by_text("Go back").click()
        assert (page.inner_text("#message"), take_request(folder, "stop")) == ("", False)


@pytest.mark.slow
@pytest.mark.parametrize("size", [LAPTOP, PHONE], ids=["laptop", "phone"])
def test_three_jobs_and_the_traceback_of_a_failed_one_are_in_view(page, tmp_path, size):
    queue = queue_of(tmp_path, first={}, second={}, third={})
    for job in (1, 2, 3):
        queue.update(job, {}, reason="It waits for a device, which another job has.", fraction=0.4)
    page.set_viewport_size(size)
    with dashboard_of(catalog_of(queue, tmp_path)) as url:
        page.goto(f"{url}#token={TOKEN}")
        box = page.get_by_label("Cancel: third").bounding_box()
        assert box["y"] + box["height"] < size["height"]
        is_clipped = "(e) => e.scrollHeight > e.clientHeight || e.scrollWidth > e.clientWidth"
        assert not page.get_by_label("Jobs", exact=True).evaluate(is_clipped)

        error = event("error", text="The script raised KeyError", traceback=TRACEBACK)
        append(tmp_path / "runs/first", event("run"), error, event("stopped", reason="KeyError"))
        queue.update(1, {}, state="failed", started_s=1.0, ended_s=1e12)
        box = see(page, "#failure pre", "KeyError: <em>").bounding_box()
        assert box["y"] + box["height"] < size["height"]
        see(page, "#failure", "submit the job again")
        assert page.evaluate("document.documentElement.scrollWidth") == size["width"]


@pytest.mark.slow
def test_a_frozen_dashboard_shows_nothing_as_running_and_recovers(page, tmp_path, monkeypatch):
    catalog = RunCatalog(runs=tmp_path)
    is_thawed, is_frozen = threading.Event(), threading.Event()
    is_thawed.set()

    def read_queue():
        if not is_thawed.is_set():
            is_frozen.set()
        is_thawed.wait()

    monkeypatch.setattr(catalog, "queue", read_queue)
    with ExitStack() as stack:
        for name in "ab":
            stack.enter_context(exclusive_use(job_run(tmp_path / name, *unequal_run())))
        url = stack.enter_context(dashboard_of(catalog))
        stack.callback(is_thawed.set)
        page.clock.install()
        page.goto(f"{url}#token={TOKEN}")
        see(page, "#runs", "running")
        is_thawed.clear()
        is_frozen.wait()
        page.clock.fast_forward(60_000)
        see(page, "#notice", "not responding")
        assert "running" not in page.locator(".pill").all_inner_texts()
        assert page.locator("#actions button").count() == 0
        is_thawed.set()
        see(page, "#state", "running")


@pytest.mark.slow
def test_a_tab_says_how_to_resume_and_takes_the_link_of_the_next_dashboard(page, tmp_path):
    stopped = event("stopped", 15, reason="interrupted", resumable=True)
    catalog = RunCatalog([job_run(tmp_path / "net", *unequal_run(), stopped)])
    with dashboard_of(catalog) as url:
        page.goto(f"{url}#token={TOKEN}")
        see(page, "#state", "interrupted")
    see(page, "#notice", "net --dashboard")
    listener = socket.create_server(("127.0.0.1", int(url.split(":")[-1].strip("/"))))
    with running(Dashboard(catalog, "another-token"), listener):
        see(page, "#notice", "with a new token")
        page.fill("#token", f"{url}#token=another-token")
        page.keyboard.press("Enter")
        page.locator("#login").wait_for(state="hidden")
        assert page.inner_text("#notice") == ""


@pytest.mark.slow
def test_compared_runs_have_their_own_colours_and_their_table_sorts(page, url, tmp_path):
    losses = {f"run-{n}": loss for n, loss in enumerate([9, 0.5, 10, 1e-5, 2, 3, 4, 5, 6, 7])}
    for name, loss in losses.items():
        epochs = (event("epoch", 1, steps=steps, loss=0.5) for steps in (1, 2))
        scores = event("scores", 2, steps=2, metrics={"test_loss": loss})
        append(tmp_path / name, event("run"), *epochs, scores)
    page.goto(f"{url}?{'&'.join(f'run={name}' for name in losses)}#token={TOKEN}")
    see(page, "figure", "run-9")
    read_colours = "(all) => all.map((each) => getComputedStyle(each).backgroundColor)"
    first, second = (
        page.locator("figure", has_text=title).locator(".legend i").evaluate_all(read_colours)
        for title in ("Training loss", "Test loss")
    )
    assert (len(set(first)), first) == (len(losses), second)
    for size, is_descending in ((LAPTOP, False), (PHONE, True)):
        page.set_viewport_size(size)
        page.get_by_role("button", name="Best score").click()
        expected = sorted(losses, key=losses.get, reverse=is_descending)
        assert page.locator("#runs [data-show]").all_inner_texts() == expected


@pytest.mark.slow
def test_runs_of_the_first_release_are_shown_and_compared(page, url, tmp_path):
    for name in ("drill", "digits", "scripts"):
        stored_run(name, tmp_path)
    page.goto(f"{url}?run=drill#token={TOKEN}")
    see(page, "#summary", "0.8115")
    assert TOKEN not in page.url
    assert page.locator("#actions button").count() == 0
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


@pytest.mark.slow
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


@pytest.mark.slow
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


@pytest.mark.slow
def test_the_queue_links_to_runs_of_other_projects_and_changes_their_jobs(page, tmp_path):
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
        see(page, "#actions button", "Stop").click()
        page.click("#confirm")
        see(page, "#state", "stopped")
        row = page.locator(".jobs tbody tr").first
        row.get_by_label("Raise priority").click()
        for label, state in (("Cancel", "cancelled"), ("Resume", "queued")):
            row.get_by_label(label).click()
            if label == "Cancel":
                page.click("#confirm")
            see(row, ".pill", state)
        assert page.locator("em").count() == 0
    assert [(e.shown_state, e.priority) for e in queue.entries()] == [("queued", 1), ("stopped", 0)]
    assert "s3cret" not in str(catalog.queue())


@pytest.mark.slow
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
        see(page, "[data-theme=light] #actions button")
        assert page.evaluate("document.documentElement.scrollWidth") == 340


@pytest.mark.slow
def test_the_buttons_save_and_stop_a_real_run_which_is_shown_afterwards(page, desk, monkeypatch):
    monkeypatch.setenv("COTERIE_DASHBOARD_PORT", "0")
    job = desk.job(until={"minutes": 10}, checkpoint_every_s=999)
    run = desk.start("train", job, "--dashboard", "--runs", desk.runs)
    link = run.stdout.readline().split()[-1]
    page.goto(link)
    desk.await_event(lambda each: each["kind"] == "work")
    see(page, "#agents [data-label=Memory] span", "B")
    page.get_by_label("Save: small").click()
    saved = desk.await_event(lambda each: each["kind"] == "checkpoint")
    see(page, "#message", f"Saved step {saved['step']:,}.")
    page.get_by_label("Stop: small").click()
    page.press("#confirm", "Enter")
    done = desk.finish(run)
    assert (done.code, done.err, desk.events()[-1]["resumable"]) == (130, "", True)
    see(page, "#notice", "small --dashboard")
    see(page, "#state", "interrupted")
    live = page.inner_text("#sections")

    command = desk.start("dashboard", "small", "--json")
    page.goto(json.loads(command.stdout.readline())["url"])
    see(page, "#state", "interrupted")
    assert page.inner_text("#sections") == live
    command.terminate()
    assert desk.finish(command).code == 0

    resumed = desk.start("resume", "small", "--dashboard")
    page.goto(resumed.stdout.readline().split()[-1])
    page.get_by_label("Stop: small").click()
    page.click("#confirm")
    assert desk.finish(resumed).code == 130


@pytest.mark.slow
def test_a_browser_on_another_host_needs_the_token_and_stops_a_run(browser, tmp_path):
    with private_network(tmp_path, "server", "phone") as (server, phone), ExitStack() as stack:
        folder = job_run(server.folder / "runs/net", *unequal_run())
        stack.enter_context(exclusive_use(folder))
        command = server.start("dashboard", "--host", server.address)
        url, token = command.await_output(r"Dashboard: (\S+)#token=(\S+)").groups()
        program = tmp_path / "chromium"
        words = shlex.join(["nsenter", f"--target={phone.pid}", "--net", CHROMIUM])
        program.write_text(f'#!/bin/sh\nexec {words} "$@"\n')
        program.chmod(0o755)
        options = {"executable_path": program, "args": ["--disable-gpu", "--no-proxy-server"]}
        tab = stack.enter_context(browser.browser_type.launch(**options)).new_page(viewport=PHONE)
        tab.set_default_timeout(TIMEOUT_MS)
        tab.goto(f"{url}#token=wrong")
        see(tab, "#notice", "not valid")
        tab.fill("#token", token)
        tab.keyboard.press("Enter")
        tab.get_by_label("Stop: net").click()
        with tab.expect_response("**/api/stop?*"):
            tab.click("#confirm")
        assert take_request(folder, "stop")
        server.shell("ip link set eth0 down")  # The browser hears nothing of this.
        see(tab, "#notice", "not responding")
        see(tab, "#state", "offline")
