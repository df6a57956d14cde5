// Decides which curves of which runs share a chart.

import { seriesColour } from "./dom.js";
import { duration, number, sentence } from "./format.js";

const KNOWN = new Map([
  ["train/loss", { title: "Training loss", rank: 1 }],
  ["train/reward", { title: "Training reward", rank: 1 }],
  ["train/useful_responses", { title: "Responses", label: "with a gradient", rank: 3.1, fromZero: true }],
  ["train/cut_off", { title: "Responses", label: "cut off", rank: 3.2 }],
  ["train/response_tokens", { title: "Tokens per response", rank: 3.3, fromZero: true }],
  ["train/learning_rate", { title: "Learning rate", rank: 3.5, fromZero: true }],
  ["system/samples_per_s", { title: "Samples per second", rank: 4, fromZero: true }],
  ["system/ideal_samples_per_s", { title: "Samples per second", label: "ideal", rank: 5, isReference: true }],
  ["serving/requests_per_s", { title: "Requests per second", rank: 1, fromZero: true }],
  ["serving/median_s", { title: "Latency", label: "median", rank: 2, fromZero: true, format: duration }],
  ["serving/p99_s", { title: "Latency", label: "99th percentile", rank: 3 }],
  ["serving/batch", { title: "Samples per batch", rank: 4, fromZero: true }],
]);

/** Return the chart and label of a curve such as eval/ann/accuracy, or null if it is not drawn. */
function placeOf(name, run) {
  if (KNOWN.has(name)) return KNOWN.get(name);
  const [group, ...parts] = name.split("/");
  const numPoints = (curve) => run[`curve:${curve}`]?.step.length ?? 0;
  if (name === "train/epoch_loss" || name === "train/round_loss") {
    // The loss is sampled twice a second, which gives too few points for a short run.
    const isBetter = numPoints("train/loss") < Math.min(10, numPoints(name));
    return isBetter ? { ...KNOWN.get("train/loss"), label: name.includes("epoch") ? "by epoch" : "by round" } : null;
  }
  if (group === "system" || group === "agents") return null;
  const goal = group === "eval" ? run.summary.until[parts.join("/")] : null;
  const metric = parts.pop();
  if (group === "train" && metric === "learning_rate") return { ...KNOWN.get("train/learning_rate"), label: parts.join("/") };
  const title = sentence(`${group === "train" ? "training " : ""}${metric.replaceAll("_", " ")}`);
  const rank = metric === "return" || metric === "reward" ? 0 : group === "train" ? 1 : metric === "test_loss" ? 3 : 2;
  return { title, rank, goal, label: parts.join("/") };
}

/** Return the training or serving charts. A run or task has the same colour in all of them. */
export function chartsOf(runs, isServing) {
  const lines = runs.flatMap((run) =>
    Object.entries(run)
      .filter(([key, curve]) => curve && key.startsWith("curve:") && key.startsWith("curve:serving/") === isServing)
      .map(([key, curve]) => ({ run, curve, ...placeOf(key.slice("curve:".length), run) }))
      .filter((line) => line.title && !(line.isReference && runs.length > 1)));
  const labelOf = (line) => [runs.length > 1 && line.run.name, line.label].filter(Boolean).join(" · ");
  // A compared run has one colour, unless it has several lines in a chart.
  const isAlone = (line) => runs.length > 1 && !lines.some((each) => each !== line && each.run === line.run && each.title === line.title);
  const labels = [...new Set([...(runs.length > 1 ? runs.map((run) => run.name) : []), ...lines.filter((line) => !line.isReference && !isAlone(line)).map(labelOf)])];
  const colourIndex = (line) => labels.indexOf(isAlone(line) ? line.run.name : labelOf(line));
  const charts = new Map();
  for (const line of lines.sort((a, b) => a.rank - b.rank)) {
    const { title, goal, fromZero, format = number, curve, isReference } = line;
    if (!charts.has(title)) charts.set(title, { title, goal, fromZero, format, lines: [] });
    const colour = isReference ? "--idle" : seriesColour(colourIndex(line));
    charts.get(title).lines.push({ curve, colour, isReference, label: labelOf(line) });
  }
  return [...charts.values()];
}
