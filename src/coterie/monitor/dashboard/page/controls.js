// Draws the actions that the server offers, and carries out the one that the user has chosen.

import { ask } from "./connection.js";
import { $, html, update } from "./dom.js";
import { number } from "./format.js";

const MESSAGE_MS = 6000;

let messageTimer;
let awaited = null; // the action of a run whose events have yet to show that it was carried out

/** Build a button that carries its whole action, so that a later update cannot change its target. */
export const actionButton = (action, text = action.label) =>
  html("button", {
    "data-key": action.label,
    "data-action": JSON.stringify(action),
    "aria-label": `${action.label}: ${action.subject}`,
    title: text === action.label ? null : action.label,
    class: ["stop", "cancel"].includes(action.name) ? "danger" : null,
  }, text);

function say(text, isLasting = false) {
  update($("#message"), text);
  clearTimeout(messageTimer);
  if (!isLasting) messageTimer = setTimeout(() => update($("#message")), MESSAGE_MS);
}

function isConfirmed({ label, subject, consequence }) {
  const dialog = $("dialog");
  update($("#question"), `${label} ${subject}?`);
  update($("#consequence"), consequence);
  update($("#confirm"), `${label} ${subject}`);
  dialog.returnValue = "";
  dialog.showModal();
  return new Promise((resolve) => (dialog.onclose = () => resolve(dialog.returnValue === "confirmed")));
}

/** Carry out an action. `run` is the run that it belongs to, unless it belongs to a row of the queue. */
export async function perform(action, run) {
  if (action.consequence && !(await isConfirmed(action))) return;
  const isAwaited = Boolean(run) && action.name !== "resume";
  awaited = isAwaited ? { action, name: run.name, numSaved: run.summary.totals.checkpoints } : null;
  say(action.acknowledgement, true);
  const error = await ask(action.path);
  if (error) {
    awaited = null;
    say(`${action.label} has failed for ${action.subject}. ${error}`, true);
  } else if (!isAwaited) {
    say(action.acknowledgement);
  }
}

/** Report the result of the last action once the events of its run show it. */
export function reportResult(run, isConnected) {
  if (!awaited) return;
  const { action, name, numSaved } = awaited;
  const saved = run?.name === name && run.summary.totals.checkpoints !== numSaved && `Saved step ${number(run.summary.saved_step)}.`;
  if (run?.name !== name || !isConnected) say(action.acknowledgement);
  else if (!["running", "stopping", "reading"].includes(run.status.state)) say([`${name} has stopped. `, saved]);
  else if (saved && action.name === "save") say(saved);
  else return;
  awaited = null;
}

$("#message").onclick = () => say(null);
