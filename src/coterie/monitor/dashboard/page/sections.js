// Builds the content of each section. A function returns false if the run has nothing to show.

import { bar, hint, html, legend, pill, plainHead, scrolling, shownState, small, swatch, table } from "./dom.js";
import { byName, bytes, counted, duration, finePercent, gain, number, percent, sentence } from "./format.js";

const MANY_AGENTS = 12;
const STRAGGLER_PERCENT = 25;
const RUN_COLUMN_STYLES = {
  "Best score": "text", Machines: "text", Data: "text", "Settings that differ": "text",
  Size: "number muted optional", Updated: "number muted optional",
};
const ACTIVITY_COLOURS = {
  start: "--idle", training: "--c0", evaluation: "--c3", checkpoints: "--c5", comparison: "--c4", recovery: "--bad",
  computing: "--c0", synchronising: "--c1", waiting: "--waiting",
};

const sum = (values) => values.reduce((total, value) => total + value, 0);
const isRunning = (run) => run.status.state === "running";

const tile = (name, value, note) =>
  html("div", { class: "card" }, html("dt", {}, name), html("dd", {}, html("b", {}, value), small(note)));

export const summary = (run, isConnected) => html("dl", { class: "tiles" }, run.summary.url ? servingTiles(run) : trainingTiles(run, isConnected));

const words = (name) => name.replaceAll("_", " ");
const score = (value) => (value == null ? "NaN" : number(value)); // JSON has null for NaN

function trainingTiles(run, isConnected) {
  const { fraction, step, epochs, loss, metrics, per_s, eta_s, duration_s, saved_step, end_reason, until } = run.summary;
  const { may_end_sooner, learning_rate, best: { "": best } } = run.summary; // separate tasks have theirs in a table
  const metric = best?.metric ?? Object.keys(metrics).find((name) => !name.endsWith("test_loss"));
  const hasSaved = saved_step != null && !run.knowledge.pupils.length; // with separate tasks it is the sum of their steps
  const speed = per_s ?? run["curve:system/samples_per_s"]?.last;
  const reward = run["curve:train/reward"]?.last;
  const done = run.status.state === "done" ? 1 : fraction;
  const left = isRunning(run) ? isConnected && eta_s > 0 && `${may_end_sooner ? "at most " : ""}${duration(Math.ceil(eta_s))} left` : run.status.state === "done" && end_reason;
  return [
    tile("Progress", [percent(done), bar(done ?? 0)], [epochs > 0 && `${counted(epochs, "epoch")}, `, `step ${number(step)}`]),
    reward != null ? tile("Training reward", number(reward), "mean of the latest step") : tile("Training loss", number(loss), learning_rate == null ? "mean of the latest steps" : `learning rate ${number(learning_rate)}`),
    metric in metrics && tile(sentence(words(metric)), score(metrics[metric]),
      until[metric] == null ? "latest evaluation" : `target ${number(until[metric])}`),
    best && tile(`Best ${words(best.metric)}`, number(best.value), best.step != null && `at step ${number(best.step)}`),
    tile("Duration", duration(duration_s), [left, hasSaved && isRunning(run) && html("p", {}, `saved at step ${number(saved_step)}`)]),
    speed != null && tile("Speed", number(speed), "samples per second"),
    agentsTile(run.agents.filter((agent) => agent.state !== "ended")),
  ];
}

/** Show the table of `coterie runs`, whose cells arrive as text by their headings. */
export function runs({ rows, numbers, note }, shown, order, isConnected) {
  const action = ({ Run: name }) => {
    if (name === shown[0]) return small("shown");
    const [key, label] = shown.includes(name) ? ["data-remove", "Remove"] : ["data-compare", "Compare"];
    return html("button", { [key]: name, class: "link", "aria-label": `${label} ${name}` }, label);
  };
  if (rows.length < 2) return false;
  const headings = Object.keys(rows[0]).filter((heading) => heading !== "Run" && heading !== "State");
  const head = (heading, style) =>
    heading === "Comparison" ? plainHead(heading, style) : html("th",
      { scope: "col", class: style, "aria-sort": order?.heading === heading ? (order.sign > 0 ? "ascending" : "descending") : null },
      html("button", { "data-sort": heading, class: "link" }, heading));
  return [
    table("Runs", order ? sortedRuns(rows, numbers, order) : rows, [
      ["Run", "name", ({ Run: name }) => html("button", { "data-show": name, class: "link" }, name)],
      ["State", null, (row) => pill(shownState(row.State, isConnected))],
      ...headings.map((heading) => [heading, RUN_COLUMN_STYLES[heading] ?? "number", (row) => row[heading]]),
      ["Comparison", "number", action],
    ], "cards", { keyOf: (row) => row.Run, head }),
    note !== "" && legend(note),
  ];
}

/** Sort by a column's numbers if it has any, and else by its texts. Empty cells come last. */
function sortedRuns(rows, numbers, { heading, sign }) {
  const valueOf = (row) => (heading in numbers[row.Run] ? numbers[row.Run][heading] : row[heading] || null);
  const compare = (a, b) => (a == null || b == null ? (a == null) - (b == null) : sign * (typeof a === "number" ? a - b : byName(a, b)));
  return rows.toSorted((a, b) => compare(valueOf(a), valueOf(b)));
}

/** List the settings of one run. For several runs, list only the settings that differ. */
export function settings(shown, differences) {
  if (shown.length === 1) {
    const [{ settings: pairs }] = shown;
    return pairs.length > 0 && html("dl", { class: "pairs" }, pairs.map(([key, value]) => html("div", {}, html("dt", {}, key), html("dd", {}, value))));
  }
  return table("Settings that differ", differences, [
    ["Settings that differ", "name", ([key]) => key],
    ...shown.map((run, index) => [run.name, "text", (row) => row[index + 1]]),
  ], "cards");
}

function agentsTile(all) {
  const numLost = sum(all.map((agent) => agent.num_lost));
  const numSlow = all.filter((agent) => agent.is_straggler).length;
  return tile("Agents", `${all.filter((agent) => !agent.is_absent).length} of ${all.length}`, [
    numLost ? html("span", { class: "bad" }, counted(numLost, "failure")) : "no failures",
    numSlow > 0 && [", ", html("span", { class: "warn" }, counted(numSlow, "straggler"))],
  ]);
}

function servingTiles({ summary: { model, version, url, totals }, serving: latest }) {
  // A server writes nothing while it is idle, so its figures come with their time.
  const when = latest.time_s ? `at ${new Date(1000 * latest.time_s).toLocaleTimeString()}` : "no requests yet";
  // Weights that come from no run have their modification time as their version.
  const served = latest.version ?? version;
  const weights = served >= 1e9 ? `saved ${new Date(1000 * served).toLocaleString()}` : `step ${served}`;
  return [
    tile(`Model ${model}`, weights, url),
    tile("Requests per second", number(latest.per_s), when),
    tile("Median latency", duration(latest.median_s), latest.p99_s != null && `99% within ${duration(latest.p99_s)}`),
    tile("Responses", number(totals.answered ?? 0), `${number(totals.refused ?? 0)} refused`),
    tile("Queued samples", number(latest.waiting), when),
  ];
}

export function serving(run) {
  const replicas = new Map(Object.entries(run.serving.replicas ?? {}));
  const rows = run.agents.map((agent) => ({ ...agent, ...(!agent.is_absent && replicas.get(agent.name)) }));
  return Boolean(run.summary.url) && [
    !run.serving.time_s && html("p", { class: "muted" }, "Curves will appear after the first requests."),
    table("Replicas", rows, [
      ["Process", "name", (row) => row.name],
      ["State", null, (row) => pill(row.state, row.reason)],
      ["Requests/s", "number", (row) => number(row.per_s)],
      ["Open requests", "number", (row) => number(row.open)],
      ["Time per request", "number", (row) => duration(row.answer_s)],
    ], "cards"),
  ];
}

export function agents(run, isConnected) {
  if (run.summary.url) return false;
  if (!run.agents.length) return html("p", { class: "muted" }, "No agent has joined yet.");
  const isMany = run.agents.length > MANY_AGENTS;
  const urgency = (agent) => (isMany ? 2 * agent.is_absent + agent.is_straggler : 0);
  const rows = run.agents.toSorted((a, b) => urgency(b) - urgency(a) || byName(a.name, b.name));
  const largest = Math.max(...rows.flatMap((row) => [row.share, row.ideal_share]));
  const hasHistory = rows.some((row) => row.history.some((value) => value != null));
  const stateOf = (row) => (row.is_straggler ? "straggler" : row.state === "training" && !isRunning(run) ? "ended" : row.state);
  const share = ({ share, ideal_share }) =>
    html("span", { class: "with-bar" },
      html("span", {}, finePercent(share), ideal_share != null && small(` / ${finePercent(ideal_share)}`)),
      bar(share / largest, ideal_share && ideal_share / largest));
  return [
    run.summary.plan && html("p", { class: "plan" }, `Plan: ${run.summary.plan}.`),
    table("Agents", rows, [
      ["Agent", "name", (row) => row.name],
      ["State", null, (row) => pill(shownState(stateOf(row), isConnected), row.reason)],
      ["Tasks", "text", (row) => row.tasks.join(", ")],
      ["Samples/s", "number", (row) => number(row.per_s)],
      ["Batch share / ideal", "share", (row) => row.share && rows.length > 1 && share(row)],
      ["Memory", "number", memory],
      [`History, ${duration(run.summary.elapsed_s)} of training`, "wide", (row) => hasHistory && strip(row)],
    ], isMany ? "cards many" : "cards"),
    hasHistory && legend(hint(""), swatch("--steady", "keeps pace"), swatch("--waiting", "others wait for it"),
      swatch("--bad", "lost"), swatch("--track", "idle")),
  ];
}

function memory({ memory_bytes, available_bytes }) {
  const available = available_bytes && `${bytes(available_bytes)} available`;
  return memory_bytes ? html("span", { title: available }, bytes(memory_bytes)) : available && small(available);
}

function strip({ history, num_lost }) {
  const colour = (delay) => {
    if (delay == null) return "transparent";
    if (delay < 0) return "var(--bad)";
    return delay < STRAGGLER_PERCENT ? "var(--steady)" : "var(--waiting)";
  };
  const stops = history
    .map(colour)
    .flatMap((each, index, all) => (each === all[index + 1] ? [] : `${each} 0 ${(100 * (index + 1)) / all.length}%`));
  const delay = sum(history.map((value) => Math.max(0, value))) / history.length / 100;
  const title = `Others waited for it ${percent(delay)} of the time. It had ${counted(num_lost, "failure")}.`;
  return html("span", { class: "strip", role: "img", title, style: `background-image: linear-gradient(90deg, ${stops})` });
}

export const marksLegend = () =>
  legend(["failure", "decision"].map((kind) => html("span", {}, html("i", { class: kind }), kind === "decision" ? "new plan" : kind)),
    hint("Drag to zoom in, and double-click to zoom out"));

export function decisions(run, openKeys) {
  const all = run.decisions;
  const hasSpeeds = all.some((each) => each.predicted_per_s || each.achieved_per_s);
  return all.length > 0 && [
    html("div", { class: "columns", "aria-hidden": true }, html("span", {}, "Time"), html("span", {}, "Cause and plan"),
      hasSpeeds && ["Predicted", "Achieved"].map((text) => html("span", { class: "number" }, text))),
    scrolling("Decisions", all.toReversed().map((each) => decision(each, hasSpeeds, openKeys.includes(`${each.number}`)))),
    legend(hasSpeeds && hint("Samples per second, and the change from the previous plan"),
      all[0].number > 1 && `Use coterie explain to see the ${number(all[0].number - 1)} earlier plans`),
  ];
}

function decision(made, hasSpeeds, isOpen) {
  const [chosen] = made.options;
  const speed = (label, per_s, change) =>
    html("span", { class: "number", "data-label": label }, number(per_s), " ",
      html("small", { class: change > 0.02 ? "good" : change < -0.02 ? "bad" : null }, change != null && gain(change)));
  const remark = (option) => option.refused || (option.shares !== chosen.shares && option.shares);
  const verdict = (option) => {
    if (option === chosen) return html("span", { class: "pill good" }, "chosen");
    return option.refused ? pill("impossible") : gain(option.goodput_per_s / chosen.goodput_per_s - 1);
  };
  return html("details", { "data-key": made.number },
    html("summary", {},
      html("span", { class: "muted" }, duration(made.duration_s)),
      html("span", {}, html("b", {}, made.cause), small(made.plan)),
      hasSpeeds && [speed("Predicted", made.predicted_per_s, made.predicted_gain), speed("Achieved", made.achieved_per_s, made.achieved_gain)]),
    isOpen && html("div", { class: "two" },
      html("ul", { "aria-label": "Reasons" }, made.reasons.map((reason) => html("li", {}, reason))),
      table("Alternatives", made.options, [
        ["Alternatives", "text", (option) => [html("span", { title: option.strategy }, option.name), html("p", {}, small(remark(option)))]],
        ["Goodput", "number", (option) => !option.refused && number(option.goodput_per_s)],
        ["Difference", "number", verdict],
      ])));
}

function stack(seconds) {
  const total_s = sum(Object.values(seconds));
  return html("span", { class: "stack" }, Object.entries(seconds).map(([name, part_s]) =>
    html("i", { title: `${name} ${duration(part_s)}`, style: `width: ${(100 * part_s) / total_s}%; background: var(${ACTIVITY_COLOURS[name]})` })));
}

export function time(run) {
  const { run: whole, agents: byAgent, message_bytes } = run.time;
  const rows = Object.entries(byAgent).sort(([a], [b]) => byName(a, b));
  const activities = ["computing", "synchronising", "waiting"];
  const part = (name) => ([, seconds]) => percent(seconds[name] / sum(Object.values(seconds)));
  return !run.summary.url && whole.training > 0 && [
    stack(whole),
    legend(Object.entries(whole).map(([name, seconds]) => seconds > 0 && swatch(ACTIVITY_COLOURS[name], name, duration(seconds)))),
    rows.length > 0 && [
      html("h3", {}, "While training"),
      table("Time of agents", rows, [
        ["Agent", "name", ([name]) => name],
        ["Time", "wide", ([, seconds]) => stack(seconds)],
        ...activities.map((name) => [sentence(name), name === "waiting" ? "number" : "number optional", part(name)]),
      ], rows.length > MANY_AGENTS ? "many" : null),
      legend(activities.map((name) => swatch(ACTIVITY_COLOURS[name], name)),
        message_bytes > 0 && hint(`${bytes(message_bytes)} per agent and round`)),
    ],
  ];
}

export const events = (run) =>
  table("Events", run.notes.toReversed(), [
    ["Time", "number muted", (note) => duration(note.duration_s)],
    ["Event", null, (note) => pill(note.label)],
    ["Details", "text", (note) => note.text],
  ]);
