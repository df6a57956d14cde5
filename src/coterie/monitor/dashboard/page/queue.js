// Builds the section of a pool: its jobs with their reasons, and which job had which device when.

import { bar, html, legend, pill, seriesColour, small, table } from "./dom.js";
import { byName, duration, percent } from "./format.js";

const ORDER = ["running", "queued", "stopped"];
const PRIORITIES = ["low", "normal", "high"];
const place = (job) => (job.ended_s ? ORDER.length : ORDER.indexOf(job.state));
const clock = (time_s) => new Date(1000 * time_s).toLocaleString([], { weekday: "short", hour: "numeric", minute: "2-digit", second: "2-digit" });

export function queue(pool) {
  if (pool.error) return html("p", { class: "bad" }, pool.error);
  return [
    !pool.is_running && html("p", { class: "warn" }, "No pool is running, so no job starts or moves. Start one with ", html("code", {}, "coterie pool")),
    pool.warnings.map((text) => html("p", { class: "bad" }, text)),
    jobs(pool) || html("p", { class: "muted" }, "The queue is empty. Add a job with ", html("code", {}, "coterie submit")),
    devices(pool),
  ];
}

function actions({ id, name, state, priority, ended_s }) {
  const button = (action, text) =>
    html("button", { "data-job": id, "data-action": action, "aria-label": `${text}: ${name}` }, text);
  const level = PRIORITIES.indexOf(priority);
  const buttons = [
    ["stopped", "failed", "cancelled"].includes(state) ? button("resume", "Resume") : !ended_s && button("stop", "Stop"),
    !ended_s && button("cancel", "Cancel"),
    !ended_s && level < 2 && button(PRIORITIES[level + 1], "Raise priority"),
    !ended_s && level > 0 && button(PRIORITIES[level - 1], "Lower priority"),
  ];
  return buttons.some(Boolean) && html("span", { class: "job-actions" }, buttons);
}

function jobs(pool) {
  const rows = pool.jobs.toSorted((a, b) => place(a) - place(b) || b.ended_s - a.ended_s);
  const progress = ({ fraction, eta_s }) =>
    html("span", { class: "with-bar" }, html("span", {}, percent(fraction), eta_s > 0 && small(` ${duration(Math.ceil(eta_s))} left`)), bar(fraction));
  return table("Jobs", rows, [
    ["Job", "name", ({ name, run }) => (run ? html("button", { "data-show": run, class: "link", title: run }, name) : name)],
    ["State", null, (job) => pill(job.state)],
    ["Project", "text", ({ project }) => html("span", { title: project }, project.split(/[/\\]/).at(-1))],
    ["ID", "number muted", (job) => `${job.id}`],
    ["Priority", "number", (job) => job.priority],
    ["Progress", "share", (job) => job.fraction != null && progress(job)],
    ["Devices", "text", (job) => job.devices.join(", ")],
    ["Reason", "text", (job) => [job.url, job.reason].filter(Boolean).join(" ")],
    ["Actions", "text", actions],
  ], "cards");
}

function devices({ devices: all, turns, is_running }) {
  const known = new Map(all.map((device) => [device.name, device]));
  const names = [...new Set([...known.keys(), ...turns.map((turn) => turn.device)])].sort(byName);
  const start_s = Math.min(...turns.map((turn) => turn.from_s));
  const end_s = Math.max(...turns.map((turn) => turn.to_s));
  const share = (seconds) => `${(100 * seconds) / (end_s - start_s)}%`;
  const block = ({ job, name, from_s, to_s }) =>
    html("i", {
      style: `left: ${share(from_s - start_s)}; width: ${share(to_s - from_s)}; --job: var(${seriesColour(job)})`,
      title: `${name}, from ${clock(from_s)} for ${duration(to_s - from_s)}`,
    }, name);
  const work = (device) =>
    [device?.is_present ? device.held || device.job || "idle" : "absent", device?.note].filter(Boolean).join(": ");
  return [
    table("Devices", names, [
      ["Device", "name", (name) => name],
      ["Now", null, (name) => is_running && work(known.get(name))],
      ["Jobs over time", "wide", (name) => turns.length > 0 && html("span", { class: "turns" }, turns.filter((turn) => turn.device === name).map(block))],
    ], "cards"),
    turns.length > 0 && legend(html("span", { class: "span" }, `${clock(start_s)} to ${clock(end_s)}`)),
  ];
}
