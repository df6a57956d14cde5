// Builds the section of a pool: its jobs with their reasons, and which job had which device when.

import { actionButton } from "./controls.js";
import { bar, html, legend, pill, seriesColour, shownState, small, table } from "./dom.js";
import { byName, duration, percent } from "./format.js";

const NUM_ACTIVE_SHOWN = 12; // until the user asks for all jobs
const NUM_ENDED_SHOWN = 3;
const NUM_COLOURS = 8;
const ARROWS = { "Raise priority": "↑", "Lower priority": "↓" };
const wasActive = new Map(); // by the ID of each job, when this page first saw it
const clock = (time_s) => new Date(1000 * time_s).toLocaleString([], { weekday: "short", hour: "numeric", minute: "2-digit", second: "2-digit" });

export function queue(pool, showsAll, isConnected) {
  if (pool.error) return html("p", { class: "bad" }, pool.error);
  return [
    !pool.is_running && html("p", { class: "warn" }, "No pool is running, so no job starts or moves. Start one with ", html("code", {}, "coterie pool")),
    pool.warnings.map((text) => html("p", { class: "bad" }, text)),
    jobs(pool, showsAll, isConnected) || html("p", { class: "muted" }, "The queue is empty. Add a job with ", html("code", {}, "coterie submit")),
    devices(pool, isConnected),
  ];
}

/** Return the active jobs and those that have ended. A job keeps its row when its state changes, so that no button moves under the pointer. */
function inStableOrder(all) {
  for (const job of all) if (!wasActive.has(job.id)) wasActive.set(job.id, !job.ended_s);
  const [active, ended] = [true, false].map((value) => all.filter((job) => wasActive.get(job.id) === value));
  return [active.sort((a, b) => a.id - b.id), ended.sort((a, b) => b.id - a.id)];
}

function jobs({ jobs: all }, showsAll, isConnected) {
  const [active, ended] = inStableOrder(all);
  const rows = [
    ...active.filter((job, index) => showsAll || index < NUM_ACTIVE_SHOWN || job.state === "running"),
    ...ended.filter((job, index) => showsAll || index < NUM_ENDED_SHOWN || !job.ended_s),
  ];
  const offered = (job) => (isConnected ? job.actions : []);
  const arrow = (job, [label, text]) => {
    const action = offered(job).find((each) => each.label === label);
    return action ? actionButton(action, text) : html("span", { "data-key": `no ${label}` });
  };
  const priority = (job) => html("span", { class: "priority" }, Object.entries(ARROWS).map((each) => arrow(job, each)), !job.ended_s && job.priority);
  const buttons = (job) => html("span", { class: "job-actions" }, offered(job).filter((each) => !(each.label in ARROWS)).map((each) => actionButton(each)));
  const progress = ({ fraction, eta_s }) =>
    html("span", { class: "with-bar" }, html("span", {}, percent(fraction), eta_s > 0 && small(` ${duration(Math.ceil(eta_s))} left`)), bar(fraction));
  const hasProjects = new Set(all.map((job) => job.project)).size > 1;
  return rows.length > 0 && [
    table("Jobs", rows, [
      ["Job", "name", ({ id, name, run }) => [run ? html("button", { "data-show": run, class: "link", title: run }, name) : name, small(` #${id}`)]],
      ["State", "state", (job) => pill(shownState(job.state, isConnected))],
      ["Project", "short", ({ project }) => hasProjects && html("span", { title: project }, project.split(/[/\\]/).at(-1))],
      ["Progress", "share", (job) => job.fraction != null && progress(job)],
      ["Devices", "short", (job) => job.devices.join(", ")],
      ["Reason", "text", (job) => [job.url, job.reason].filter(Boolean).join(" ")],
      ["Priority", "levels", priority],
      ["Actions", "buttons", buttons],
    ], "cards jobs", { keyOf: (job) => job.id }),
    rows.length < all.length && html("button", { "data-all-jobs": true, class: "link" }, `Show all ${all.length} jobs`),
  ];
}

function devices({ devices: all, turns, is_running }, isConnected) {
  const known = new Map(all.map((device) => [device.name, device]));
  const names = [...new Set([...known.keys(), ...turns.map((turn) => turn.device)])].sort(byName);
  const start_s = Math.min(...turns.map((turn) => turn.from_s));
  const end_s = Math.max(...turns.map((turn) => turn.to_s));
  const share = (seconds) => `${(100 * seconds) / (end_s - start_s)}%`;
  const block = ({ job, name, from_s, to_s }) =>
    html("i", {
      style: `left: ${share(from_s - start_s)}; width: ${share(to_s - from_s)}; --job: var(${seriesColour(job % NUM_COLOURS)})`,
      title: `${name}, from ${clock(from_s)} for ${duration(to_s - from_s)}`,
    }, name);
  const work = (device) =>
    [device?.is_present ? device.held || device.job || "idle" : "absent", device?.note].filter(Boolean).join(": ");
  return [
    table("Devices", names, [
      ["Device", "name", (name) => name],
      ["Now", null, (name) => is_running && isConnected && work(known.get(name))],
      ["Jobs over time", "wide", (name) => turns.length > 0 && html("span", { class: "turns" }, turns.filter((turn) => turn.device === name).map(block))],
    ], "cards"),
    turns.length > 0 && legend(html("span", { class: "span" }, `${clock(start_s)} to ${clock(end_s)}`)),
  ];
}
