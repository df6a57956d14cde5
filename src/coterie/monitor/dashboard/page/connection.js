// Connects to the dashboard's server. EventSource cannot send a header, so fetch reads the stream.

import { byName } from "./format.js";

const RETRY_MS = 2000;

export const setToken = (token) => sessionStorage.setItem("token", token.trim().replace(/[^!-~]/g, "?"));
export const hasToken = () => Boolean(sessionStorage.getItem("token"));
export const runQuery = (names) => new URLSearchParams(names.map((name) => ["run", name]));

/** Move a token from the link to this tab's storage, and return whether there was one. */
export function takeTokenFromLink() {
  const token = location.hash.match(/^#token=(.+)/)?.[1];
  if (!token) return false;
  setToken(token);
  history.replaceState(null, "", location.pathname + location.search);
  return true;
}

function request(path, names, options) {
  const headers = { authorization: `Bearer ${sessionStorage.getItem("token")}` };
  return fetch(`api/${path}?${runQuery(names)}`, { ...options, headers });
}

/** Ask a run to "save" or "stop", or change a job. Return the error message, or "" on success. */
export async function ask(action, ...names) {
  try {
    const response = await request(action, names, { method: "POST" });
    return response.ok ? "" : await response.text();
  } catch {
    return "The dashboard is not responding.";
  }
}

async function* serverEvents(response) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (;;) {
    const { value, done } = await reader.read().catch(() => ({ done: true }));
    if (done) return;
    const events = (rest + value).split("\n\n");
    rest = events.pop();
    yield* events.map((event) => JSON.parse(event.slice("data: ".length)));
  }
}

/** Yield how runs change: {link: "open", names, runs, table, differences, pool}, and {link: "refused" | "closed" | "broken"}. */
export async function* follow(wanted, signal) {
  let isClosed = false;
  while (!signal.aborted) {
    const response = await request("stream", wanted, { signal }).catch(() => null);
    if (response?.status === 401) {
      if (!isClosed) yield { link: "refused" }; // after a close, another command may have taken the port
      return;
    }
    let [runs, names, table, pool] = [[], null, null, null];
    for await (const event of response?.ok ? serverEvents(response) : []) {
      runs = event.shown.map(([name, changes]) => ({ ...runs.find((run) => run.name === name), ...changes, name }));
      isClosed = event.is_last;
      table = event.table ?? table;
      if ("queue" in event) pool = event.queue;
      const hasNews = `${names}` !== `${event.runs.sort(byName)}` || event.table || "queue" in event || event.shown.some(([, changes]) => Object.keys(changes).length);
      [names, wanted] = [event.runs, runs.map((run) => run.name)];
      if (hasNews && !signal.aborted) yield { link: "open", names, runs, table, differences: event.differences, pool };
    }
    if (!signal.aborted) yield { link: isClosed ? "closed" : "broken" };
    await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
  }
}
