// Connects to the dashboard's server. EventSource cannot send a header, so fetch reads the stream.

import { byName } from "./format.js";

const RETRY_MS = 2000;
const SILENCE_MS = 15000; // The server sends an update every second.

/** Store a token, or the token of a whole link. */
export const setToken = (text) => sessionStorage.setItem("token", text.trim().replace(/^http.*#token=/, "").replace(/[^!-~]/g, "?"));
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

function request(path, options) {
  const headers = { authorization: `Bearer ${sessionStorage.getItem("token")}` };
  return fetch(`api/${path}`, { ...options, headers });
}

/** Send an action. Return the error message, or "" on success. */
export async function ask(path) {
  try {
    const response = await request(path, { method: "POST", signal: AbortSignal.timeout(SILENCE_MS) });
    return response.ok ? "" : await response.text();
  } catch {
    return "The dashboard has not responded. Check the state once this page has reconnected.";
  }
}

/** Return a signal that aborts after a silence, because a frozen server closes no connection. */
function watchSilence() {
  const controller = new AbortController();
  let timer;
  const restart = () => {
    clearTimeout(timer);
    timer = setTimeout(() => controller.abort(), SILENCE_MS);
  };
  restart();
  return { signal: controller.signal, restart };
}

async function* serverEvents(response, onData) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (;;) {
    const { value, done } = await reader.read().catch(() => ({ done: true }));
    if (done) return;
    onData();
    const events = (rest + value).split("\n\n");
    rest = events.pop();
    yield* events.map((event) => JSON.parse(event.slice("data: ".length)));
  }
}

/** Yield how runs change: {link: "open", names, runs, table, differences, pool}, and {link: "refused" | "replaced" | "closed" | "broken"}. */
export async function* follow(wanted, signal) {
  let [wasOpen, isClosed] = [false, false];
  while (!signal.aborted) {
    const silence = watchSilence();
    const response = await request(`stream?${runQuery(wanted)}`, { signal: AbortSignal.any([signal, silence.signal]) }).catch(() => null);
    if (response?.status === 401) {
      yield { link: wasOpen ? "replaced" : "refused" };
      return;
    }
    let [runs, names, table, pool] = [[], null, null, null];
    for await (const event of response?.ok ? serverEvents(response, silence.restart) : []) {
      runs = event.shown.map(([name, changes]) => ({ ...runs.find((run) => run.name === name), ...changes, name }));
      [wasOpen, isClosed] = [true, event.is_last];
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
