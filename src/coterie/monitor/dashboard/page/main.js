// Holds the state of the page, draws it, and handles the controls.

import { chartGrid } from "./charts.js";
import { ask, follow, hasToken, runQuery, setToken, takeTokenFromLink } from "./connection.js";
import { chartsOf } from "./curves.js";
import { $, html, pill, update } from "./dom.js";
import { counted, number, percent, sentence } from "./format.js";
import { knowledge } from "./knowledge.js";
import { queue } from "./queue.js";
import * as sections from "./sections.js";

const MESSAGE_MS = 6000;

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
  jobError: "", // why the last change of a job was refused
  runs: [], // the run that is shown, followed by the runs that it is compared with
  axis: "step",
  isLog: false,
  task: null, // chosen in the knowledge graph
  theme: localStorage.getItem("theme") ?? systemTheme(),
  asked: null, // the request that the run has yet to carry out
};
let connection, query, messageTimer;

const shownNames = () => state.runs.map((run) => run.name);
const linkedNames = () => new URLSearchParams(location.search).getAll("run");
const jobOf = (run) => state.pool?.jobs.find((job) => run && job.run === run.name && !job.ended_s);
const option = (name) => html("option", { value: name }, name);

function change(changes) {
  const [run] = Object.assign(state, changes).runs;
  document.documentElement.dataset.theme = state.theme;
  $("#theme").ariaPressed = state.theme === "dark";
  $("#login").hidden = state.link !== "refused";
  $("#sections").hidden = $("#run").hidden = !run;
  update($("#notice"), notice(run));
  drawHeader(run);
  $("#queue").hidden = !state.pool || state.link === "refused";
  update($("#queue .body"), state.pool && queue(state.pool), state.jobError && html("p", { class: "bad", role: "alert" }, state.jobError));
  if (!run) return;
  drawControls();
  drawSections(run);
  if (state.asked) confirmRequest(run, state.asked);
}

function notice(run) {
  if (state.link === "refused") return hasToken() && "This token is not valid for this dashboard.";
  if (state.link === "broken") return "The dashboard is not responding. Reconnecting…";
  if (state.link === "closed") return ["The command has ended. To view this run again, use ", html("code", {}, `coterie dashboard ${run?.name ?? ""}`)];
  if (!run) return state.link === "open" && "There are no runs yet. A run appears here when it starts.";
  const { status, summary } = run;
  const missing = linkedNames().find((name) => !state.names.includes(name));
  if (missing) return `There is no run named ${missing}. Showing ${run.name} instead.`;
  if (status.error) return status.error;
  if (status.state === "reading") return `Reading the log: ${percent(status.read)}. It will open immediately next time.`;
  if (status.state === "failed") return `The run failed: ${summary.end_reason}`;
  if (status.state === "running" && summary.waiting) return sentence(summary.waiting);
  return summary.totals.damaged_lines > 0 && `Skipped ${counted(summary.totals.damaged_lines, "damaged line")} in the event log.`;
}

function drawHeader(run) {
  const shown = run?.status.state === "running" && state.link !== "open" ? "offline" : run?.status.state;
  document.title = run ? `${run.name} · ${shown} · Coterie` : "Coterie";
  update($("#state"), shown && pill(shown));
  $("#stop").hidden = shown !== "running" && !(jobOf(run) && state.link === "open");
  $("#save").hidden = shown !== "running" || !run.summary.can_save;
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
    agents: sections.agents(run),
    runs: sections.runs(state.table, shownNames()),
    knowledge: knowledge(run, state.task),
    decisions: sections.decisions(run, [...document.querySelectorAll("details[open]")].map((each) => each.dataset.key)),
    time: sections.time(run),
    events: sections.events(run),
    settings: sections.settings(state.runs, state.differences),
  };
  update($("#summary"), sections.summary(run));
  for (const [id, content] of Object.entries(contents)) {
    $(`#${id}`).hidden = !content;
    update($(`#${id} .body`), content);
  }
  update($("nav"), Object.keys(contents).map((id) => contents[id] && html("a", { href: `#${id}` }, $(`#${id} h2`).textContent)));
  drawLearning(charts, { ...state, marks: run.marks });
  drawServing(contents.serving ? chartsOf(state.runs, true) : [], { ...state, axis: "elapsed_s", marks: run.marks });
}

function say(text, asked = null) {
  state.asked = asked;
  update($("#message"), text);
  clearTimeout(messageTimer);
  if (!asked) messageTimer = setTimeout(() => update($("#message")), MESSAGE_MS);
}

async function request(action) {
  const [{ name, summary }] = state.runs;
  say(action === "save" ? "Saving after this round…" : "Stopping…", { action, name, numSaved: summary.totals.checkpoints });
  const error = await ask(action, name);
  if (error) say(`Could not ${action} the run. ${error}`);
}

/** Confirm a request once the run's events show that it was carried out. */
function confirmRequest({ name, status, summary }, asked) {
  const saved = summary.totals.checkpoints !== asked.numSaved && `Saved step ${number(summary.saved_step)}.`;
  if (name !== asked.name) say(null);
  else if (!["running", "reading"].includes(status.state)) say(["Stopped. ", saved]);
  else if (saved && asked.action === "save") say(saved);
  else if (state.link !== "open") say(null);
}

async function connect() {
  connection?.abort();
  [connection, query] = [new AbortController(), location.search];
  for await (const changes of follow(linkedNames(), connection.signal)) change(changes);
}

function showRuns(names) {
  history.pushState(null, "", `?${runQuery(names)}`);
  connect();
}

$("#run").onchange = (event) => showRuns([event.target.value]);
$("#compare").onchange = (event) => {
  showRuns([...shownNames(), event.target.value]);
  event.target.value = "";
};
$("#log").onclick = () => change({ isLog: !state.isLog });
$("#save").onclick = () => request("save");
$("#confirm").onclick = () => request("stop");
$("#stop").onclick = () => {
  const [{ name, summary }] = state.runs;
  update($("#question"), `Stop ${name}?`);
  update($("#consequence"),
    summary.url ? "The server finishes the open requests and exits." : "The run saves a checkpoint and stops, as it does with Ctrl-C. You can resume it later.",
    jobOf({ name }) && " This also cancels its job in the queue.");
  $("dialog").showModal();
};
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
$("#sections").onclick = $("#queue").onclick = ({ target }) => {
  const { axis, remove, task, show, compare, job, action } = target.closest("button, [data-task]")?.dataset ?? {};
  if (job) ask(`jobs/${job}/${action}`).then((jobError) => change({ jobError }));
  if (axis) change({ axis });
  if (show) {
    showRuns([show]);
    if (state.pool) $("#sections").scrollIntoView();
    else scrollTo(0, 0);
  }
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
