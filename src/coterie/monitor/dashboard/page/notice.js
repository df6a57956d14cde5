// Says what is wrong with the connection or the run, and what to do about it.

import { hasToken } from "./connection.js";
import { html } from "./dom.js";
import { counted, percent, sentence } from "./format.js";

const code = (text) => html("code", {}, text);

/** Explain a connection that is not open. */
export function linkNotice(link, run) {
  const argument = run?.status.argument ?? "";
  switch (link) {
    case "refused":
      return hasToken() && "This token is not valid for this dashboard. Open the full link that its command has printed, or enter its token below.";
    case "replaced":
      return "Another dashboard now has this address, with a new token. Open the link that its command has printed, or paste that link below.";
    case "broken":
      return ["The dashboard is not responding, so this page is out of date. Check the network and the dashboard's command, or start it again with ", code("coterie dashboard"), ". This page reconnects by itself."];
    case "closed":
      return [
        "The dashboard's command has ended. ",
        run?.status.can_resume && ["To continue the run, use ", code(`coterie resume ${argument} --dashboard`), ". "],
        "To view it again, use ", code(`coterie dashboard ${argument}`.trim()), ". Then open the link that the command prints.",
      ];
    default:
      return false;
  }
}

/** Explain what the run is doing, if its state does not say it. `missing` names a run that does not exist. */
export function runNotice({ name, status, summary }, missing) {
  if (missing) return `There is no run named ${missing}. Showing ${name} instead.`;
  if (status.error) return status.error;
  if (status.state === "reading") return `Reading the log: ${percent(status.read)}. It will open immediately next time.`;
  if (status.state === "running" && summary.waiting) return sentence(summary.waiting);
  return summary.totals.damaged_lines > 0 && `Skipped ${counted(summary.totals.damaged_lines, "damaged line")} in the event log.`;
}

export function failure({ name, status: { failure: found, can_resume, argument } }) {
  const remedy = can_resume
    ? ["Remove the cause, and continue from the last checkpoint with ", code(`coterie resume ${argument}`), "."]
    : "Remove the cause, and run the command again.";
  return found && [
    html("h2", { class: "bad" }, `${name} has failed`),
    html("p", {}, found.message),
    found.details !== "" && html("pre", { tabindex: 0, "aria-label": "Traceback or last output" }, html("code", {}, found.details)),
    html("p", { class: "muted" }, found.advice || remedy, " To see all of its output, use ", code(`coterie logs ${argument}`), "."),
  ];
}
