// Holds the state of the page, draws it, and handles the controls.

import { chartGrid } from "./charts.js";
import { follow, runQuery, setToken, takeTokenFromLink } from "./connection.js";
import { actionButton, perform, reportResult } from "./controls.js";
import { chartsOf } from "./curves.js";
import { $, html, pill, shownState, update } from "./dom.js";
import { knowledge } from "./knowledge.js";
import { failure, linkNotice, runNotice } from "./notice.js";
import { queue } from "./queue.js";
import * as sections from "./sections.js";

const prefersDark = matchMedia("(prefers-color-scheme: dark)");
const systemTheme = () => (prefersDark.matches ? "dark" : "light");
const drawLearning = chartGrid($("#learning .charts"));
const drawServing = chartGrid($("#serving .charts"));
const state = {
  link: "opening",
  names: [], // the names of all runs
  table: null, // the rows and the note of the table of runs
  differences: [], // each setting that differs among the shown runs, followed by its values
  pool: null, // the queue and the devices of a pool
  showsAllJobs: false,
  order: null, // the heading by which the table of runs is sorted, and the sign of its direction
  runs: [], // the run that is shown, followed by the runs that it is compared with
  axis: "step",
  isLog: false,
  task: null, // chosen in the knowledge graph
  theme: localStorage.getItem("theme") ?? systemTheme(),
};
let connection, query;

const shownNames = () => state.runs.map((run) => run.name);
const linkedNames = () => new URLSearchParams(location.search).getAll("run");
const isConnected = () => state.link === "open";
const option = (name) => html("option", { value: name }, name);

function change(changes) {
  const [run] = Object.assign(state, changes).runs;
  document.documentElement.dataset.theme = state.theme;
  $("#theme").ariaPressed = state.theme === "dark";
  const needsToken = ["refused", "replaced"].includes(state.link);
  $("#login").hidden = !needsToken;
  $("#sections").hidden = $("#run").hidden = !run;
  update($("#notice"), notice(run));
  drawHeader(run);
  $("#failure").hidden = !run?.status.failure;
  update($("#failure"), run && failure(run));
  $("#queue").hidden = !state.pool || needsToken;
  update($("#queue .body"), state.pool && queue(state.pool, state.showsAllJobs, isConnected()));
  reportResult(run, isConnected());
  if (!run) return;
  drawControls();
  drawSections(run);
}

function notice(run) {
  if (!isConnected()) return linkNotice(state.link, run);
  if (!run) return "There are no runs yet. A run appears here when it starts.";
  return runNotice(run, linkedNames().find((name) => !state.names.includes(name)));
}

function drawHeader(run) {
  const shown = run && shownState(run.status.state, isConnected());
  document.title = run ? `${run.name} · ${shown} · Coterie` : "Coterie";
  update($("#state"), shown && pill(shown));
  update($("#actions"), run && isConnected() && run.status.actions.map((action) => actionButton(action)));
}

function drawControls() {
  const [name, ...compared] = shownNames();
  const others = state.names.filter((each) => each !== name && !compared.includes(each));
  update($("#run"), state.names.map(option));
  if ($("#run").value !== name) $("#run").value = name;
  update($("#compare"), html("option", { value: "" }, "Compare"), others.map(option));
  $("#compare").hidden = !others.length;
  update($("#compared"), compared.map((each) => html("button", { "data-remove": each, "aria-label": `Remove ${each}` }, `${each} ×`)));
  for (const button of document.querySelectorAll("[data-axis]")) button.ariaPressed = button.dataset.axis === state.axis;
  $("#log").ariaPressed = state.isLog;
}

function drawSections(run) {
  const charts = chartsOf(state.runs, false);
  const contents = {
    serving: sections.serving(run),
    learning: charts.length > 0 && sections.marksLegend(),
    agents: sections.agents(run, isConnected()),
    runs: sections.runs(state.table, shownNames(), state.order, isConnected()),
    knowledge: knowledge(run, state.task),
    decisions: sections.decisions(run, [...document.querySelectorAll("details[open]")].map((each) => each.dataset.key)),
    time: sections.time(run),
    events: sections.events(run),
    settings: sections.settings(state.runs, state.differences),
  };
  update($("#summary"), sections.summary(run, isConnected()));
  for (const [id, content] of Object.entries(contents)) {
    $(`#${id}`).hidden = !content;
    update($(`#${id} .body`), content);
  }
  update($("nav"), Object.keys(contents).map((id) => contents[id] && html("a", { href: `#${id}` }, $(`#${id} h2`).textContent)));
  drawLearning(charts, { ...state, marks: run.marks });
  drawServing(contents.serving ? chartsOf(state.runs, true) : [], { ...state, axis: "elapsed_s", marks: run.marks });
}

/** Follow the runs that the address names, and call `onShown` when they are first drawn. */
async function connect(onShown) {
  connection?.abort();
  [connection, query] = [new AbortController(), location.search];
  for await (const changes of follow(linkedNames(), connection.signal)) {
    change(changes);
    onShown?.();
    onShown = null;
  }
}

function showRuns(names, onShown) {
  history.pushState(null, "", `?${runQuery(names)}`);
  connect(onShown);
}

$("#run").onchange = (event) => showRuns([event.target.value]);
$("#compare").onchange = (event) => {
  showRuns([...shownNames(), event.target.value]);
  event.target.value = "";
};
$("#log").onclick = () => change({ isLog: !state.isLog });
$("#theme").onclick = () => {
  change({ theme: state.theme === "dark" ? "light" : "dark" });
  if (state.theme === systemTheme()) localStorage.removeItem("theme");
  else localStorage.setItem("theme", state.theme);
};
$("#login").onsubmit = (event) => {
  event.preventDefault();
  setToken($("#token").value);
  connect();
};
$("#sections").onclick = $("#queue").onclick = $("#actions").onclick = ({ target, detail }) => {
  const { axis, remove, task, show, compare, sort, allJobs, action } = target.closest("button, [data-task]")?.dataset ?? {};
  // The second click of a double click could hit a button that has just moved under the pointer.
  if (action && detail < 2) perform(JSON.parse(action), target.closest("#actions") && state.runs[0]);
  if (allJobs) change({ showsAllJobs: true });
  if (sort) change({ order: { heading: sort, sign: state.order?.heading === sort ? -state.order.sign : 1 } });
  if (axis) change({ axis });
  if (show) showRuns([show], () => (state.pool && $("#failure").hidden ? $("#sections").scrollIntoView() : scrollTo(0, 0)));
  if (compare) showRuns([...shownNames(), compare]);
  if (remove) showRuns(shownNames().filter((name) => name !== remove));
  if (task) change({ task: task === state.task ? null : task });
};
$("#knowledge").onkeydown = (event) => {
  if (!event.target.dataset.task || !["Enter", " "].includes(event.key)) return;
  event.preventDefault();
  $("#sections").onclick(event);
};
$("#decisions").addEventListener("toggle", () => change({}), { capture: true });
prefersDark.onchange = () => change({ theme: localStorage.getItem("theme") ?? systemTheme() });
window.onpopstate = () => {
  if (takeTokenFromLink() || query !== location.search) connect();
};

takeTokenFromLink();
change({});
connect();
