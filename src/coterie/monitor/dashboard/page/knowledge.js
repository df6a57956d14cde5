// The knowledge graph: tasks on a circle, an arrow from each teacher to each student, and the evidence.

import { hint, html, legend, pill, seriesColour, small, svg, swatch, table } from "./dom.js";
import { byName, bytes, number } from "./format.js";

const RADIUS = 125;
const MAX_EDGES = 300; // the edges with the most accepted updates are kept

export function knowledge(run, task) {
  const { pupils, groups } = run.knowledge;
  const chosen = pupils.includes(task) ? task : null;
  const isChosen = (edge) => chosen == null || edge.teacher === chosen || edge.pupil === chosen;
  const edges = run.knowledge.edges.toSorted((a, b) => isChosen(b) - isChosen(a) || b.taken - a.taken).slice(0, MAX_EDGES);
  const groupOf = (name) => groups.findIndex((group) => group.includes(name));
  const nodes = pupils
    .toSorted((a, b) => groupOf(a) - groupOf(b) || byName(a, b))
    .map((name, index) => {
      const angle = (2 * Math.PI * index) / pupils.length;
      return { name, group: groupOf(name), x: RADIUS * Math.sin(angle), y: -RADIUS * Math.cos(angle) };
    });
  return pupils.length > 0 && [
    html("div", { class: "two" },
      html("div", {}, graph(nodes, edges, chosen, isChosen),
        legend(swatch("--c0", "accepted updates"), swatch("--idle", "none accepted"), hint("Select a task to see its updates"))),
      evidence(edges.filter(isChosen)) || html("p", { class: "muted" }, "There are no knowledge updates yet.")),
    tasks(run.tasks, run.summary.best),
  ];
}

function graph(nodes, edges, chosen, isChosen) {
  const named = new Map(nodes.map((node) => [node.name, node]));
  const size = Math.min(14, (2 * RADIUS) / nodes.length);
  const most = Math.max(1, ...edges.map((edge) => edge.taken));
  const head = { id: "arrow", markerUnits: "userSpaceOnUse", markerWidth: 9, markerHeight: 8, refX: 2, refY: 4, orient: "auto" };
  const arrow = (edge) => svg("path", {
    class: `edge ${edge.taken ? "" : "rejected"} ${isChosen(edge) ? "" : "faded"}`,
    d: arc(named.get(edge.teacher), named.get(edge.pupil), size),
    "stroke-width": 1 + (1.5 * edge.taken) / most,
    "marker-end": "url(#arrow)",
  });
  const button = ({ name, group, x, y }) =>
    svg("g", { "data-task": name, role: "button", tabindex: 0, "aria-pressed": name === chosen },
      svg("title", {}, name),
      svg("circle", { cx: x, cy: y, r: size, style: `fill: var(${group < 0 ? "--idle" : seriesColour(group + 1)})` }),
      svg("text", { x: 1.18 * x, y: 1.22 * y, style: `text-anchor: ${x > 1 ? "start" : x < -1 ? "end" : "middle"}; font-size: ${size}px` }, name));
  return svg("svg", { class: "graph", viewBox: "-220 -170 440 340", role: "group", "aria-label": "Who taught whom" },
    svg("marker", head, svg("path", { d: "M0 0L9 4L0 8z" })), edges.map(arrow), nodes.map(button));
}

/** Return a path between two nodes, curved so that it does not cover the reverse edge. */
function arc(from, to, size) {
  const bend = { x: (from.x + to.x) / 2 + (to.y - from.y) / 12, y: (from.y + to.y) / 2 - (to.x - from.x) / 12 };
  const rim = ({ x, y }, gap) => {
    const angle = Math.atan2(bend.y - y, bend.x - x);
    return `${x + gap * Math.cos(angle)} ${y + gap * Math.sin(angle)}`;
  };
  return `M${rim(from, size + 4)}Q${bend.x} ${bend.y} ${rim(to, size + 12)}`;
}

const evidence = (edges) =>
  table("Knowledge updates", edges, [
    ["Teacher → student", "name", (edge) => `${edge.teacher} → ${edge.pupil}`],
    ["Accepted", "number", (edge) => `${number(edge.taken)} of ${number(edge.taken + edge.refused)}`],
    ["Mean gain", "number", (edge) => edge.gain && number(edge.gain)],
    ["Affinity", "number", (edge) => number(edge.affinity)],
    ["Sent", "number", (edge) => bytes(edge.num_bytes)],
    ["Rejected because", "text", (edge) => edge.refused && Object.entries(edge.why).map(([why, num]) => html("p", {}, small(`${num}× ${why}`)))],
  ]);

const tasks = (rows, best) =>
  table("Tasks", Object.entries(rows), [
    ["Task", "name", ([name]) => name],
    ["Agent", null, ([, task]) => (task.broken ? pill("failed", task.broken) : task.agent)],
    ["Metrics", "text", ([, task]) => Object.entries(task.metrics ?? {}).map(([name, value]) => `${name} ${value == null ? "NaN" : number(value)}`).join(", ")],
    ["Best", "text", ([name]) => Object.hasOwn(best, name) && `${best[name].metric} ${number(best[name].value)}`],
    ["Steps", "number", ([, task]) => number(task.steps)],
    ["Loss", "number", ([, task]) => number(task.loss)],
    ["Sent", "number", ([, task]) => bytes(task.sent_bytes)],
  ], "cards");
