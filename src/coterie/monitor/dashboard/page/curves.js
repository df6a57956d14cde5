// Decides which curves of which runs share a chart.

import { seriesColour } from "./dom.js";
import { duration, number, sentence } from "./format.js";

const KNOWN = new Map([
  ["train/loss", { title: "Training loss", rank: 1 }],
  ["system/samples_per_s", { title: "Samples per second", rank: 4, fromZero: true }],
  ["system/ideal_samples_per_s", { title: "Samples per second", label: "ideal", rank: 5, isReference: true }],
  ["serving/requests_per_s", { title: "Requests per second", rank: 1, fromZero: true }],
  ["serving/median_s", { title: "Latency", label: "median", rank: 2, fromZero: true, format: duration }],
  ["serving/p99_s", { title: "Latency", label: "99th percentile", rank: 3 }],
  ["serving/batch", { title: "Samples per batch", rank: 4, fromZero: true }],
]);

/** The chart of a curve such as eval/ann/accuracy, and its label there; null if it has none. */
function placeOf(name, run) {
  if (KNOWN.has(name)) return KNOWN.get(name);
  const [group, ...parts] = name.split("/");
  const numPoints = (curve) => run[`curve:${curve}`]?.step.length ?? 0;
  if (name === "train/epoch_loss") {
    // Losses are sampled twice a second, which says little of a short run.
    const isBetter = numPoints("train/loss") < Math.min(10, numPoints(name));
    return isBetter ? { ...KNOWN.get("train/loss"), label: "mean of a pass" } : null;
  }
  if (group === "system" || group === "agents") return null;
  const goal = group === "eval" ? run.summary.until[parts.join("/")] : null;
  const metric = parts.pop();
  const title = sentence(`${group === "train" ? "training " : ""}${metric.replaceAll("_", " ")}`);
  const rank = metric === "return" ? 0 : group === "train" ? 1 : metric === "test_loss" ? 3 : 2;
  return { title, rank, goal, label: parts.join("/") };
}

/** The charts of learning or of serving; a run or task has the same colour in all. */
export function chartsOf(runs, isServing) {
  const lines = runs.flatMap((run) =>
    Object.entries(run)
      .filter(([key, curve]) => curve && key.startsWith("curve:") && key.startsWith("curve:serving/") === isServing)
      .map(([key, curve]) => ({ run, curve, ...placeOf(key.slice("curve:".length), run) }))
      .filter((line) => line.title && !(line.isReference && runs.length > 1)));
  const labelOf = (line) => [runs.length > 1 && line.run.name, line.label].filter(Boolean).join(" · ");
  const labels = [...new Set(lines.filter((line) => !line.isReference).map(labelOf))];
  const charts = new Map();
  for (const line of lines.sort((a, b) => a.rank - b.rank)) {
    const { title, goal, fromZero, format = number, curve, isReference } = line;
    if (!charts.has(title)) charts.set(title, { title, goal, fromZero, format, lines: [] });
    const colour = isReference ? "--idle" : seriesColour(labels.indexOf(labelOf(line)));
    charts.get(title).lines.push({ curve, colour, isReference, label: labelOf(line) });
  }
  return [...charts.values()];
}
