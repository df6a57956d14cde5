// Sends requests with the access token, and words each failure as its cause and its remedy.

import { stored } from "./storage.js";

const CHECK_EVERY_MS = 10_000;
const MAX_SILENCE_MS = 20_000;
const WHERE_TOKEN = "Enter the token that `coterie serve` has printed, or the one in its --token-file.";

export const LOST =
  `The server at ${location.host} is not responding. ` +
  "Check that `coterie serve` is running and that this device can reach it, and then try again.";

export class ServerError extends Error {
  constructor(message, { needsToken = false, code = null } = {}) {
    super(message);
    Object.assign(this, { needsToken, code });
  }
}

/** Await a step of a request. The browser reports any failure of the network as a TypeError. */
async function overNetwork(step) {
  try {
    return await step;
  } catch (error) {
    throw error instanceof TypeError ? new ServerError(LOST) : error;
  }
}

async function refusalOf(response) {
  if (response.status === 401) {
    const cause = stored.token ? "The access token is wrong." : "This server needs an access token.";
    return new ServerError(`${cause} ${WHERE_TOKEN}`, { needsToken: true });
  }
  const { error } = await response.json().catch(() => ({}));
  // Only a proxy responds without an error in JSON.
  if (!error) return new ServerError(`A proxy has responded with status ${response.status}. ${LOST}`);
  return new ServerError(error.message ?? error, { code: error.code });
}

async function request(path, body, signal) {
  // No token has other characters, and `fetch` would throw for some of them.
  const token = stored.token?.replace(/[^!-~]/g, "?");
  const headers = token ? { authorization: `Bearer ${token}` } : {};
  const content = body && { method: "POST", body: JSON.stringify(body) };
  const response = await overNetwork(fetch(path, { headers, signal, ...content }));
  if (!response.ok) throw await refusalOf(response);
  return response;
}

export const requestText = async (...given) => overNetwork((await request(...given)).text());
export const requestJson = async (...given) => JSON.parse(await requestText(...given));

/** Yield the chunks of a streamed completion. */
export async function* requestChunks(...given) {
  const reader = (await request(...given)).body.pipeThrough(new TextDecoderStream()).getReader();
  let rest = "";
  for (;;) {
    const { value, done } = await overNetwork(reader.read());
    if (done) throw new ServerError(LOST);
    const events = (rest + value).split("\n\n");
    rest = events.pop();
    for (const event of events.filter((each) => each.startsWith("data: "))) {
      if (event === "data: [DONE]") return;
      const chunk = JSON.parse(event.slice("data: ".length));
      if (chunk.error) throw new ServerError(chunk.error.message);
      yield chunk;
    }
  }
}

/**
 * Report regularly whether the server responds, until the returned function is called.
 *
 * A request to a machine that has vanished stays open for many minutes, and so may a slow model's.
 */
export function watchServer(report) {
  let isWatching = true;
  const timer = setInterval(async () => {
    const check = fetch("livez", { signal: AbortSignal.timeout(MAX_SILENCE_MS) });
    const isAlive = await check.then(() => true, () => false);
    if (isWatching) report(isAlive);
  }, CHECK_EVERY_MS);
  return () => {
    isWatching = false;
    clearInterval(timer);
  };
}
