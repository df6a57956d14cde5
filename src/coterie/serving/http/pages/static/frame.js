// The parts that both pages have: the model's name, errors, the form for the token, and links.

import { byId, element } from "./dom.js";
import { LOST, requestJson, requestText, watchServer } from "./server.js";
import { store } from "./storage.js";

const DOCUMENTS = { "OpenAPI description": "openapi.json", "Prometheus metrics": "metrics" };

const token = element("input", {
  type: "password", autocomplete: "off", placeholder: "Access token", ariaLabel: "Access token",
});
const login = element("form", { className: "row", hidden: true }, token, element("button", {}, "Open"));

export function showError(message = "") {
  byId("error").textContent = message;
}

export function showName(name) {
  document.title = byId("name").textContent = name;
}

/** Run something that talks to the server, and show why it has failed unless the user stopped it. */
export async function attempt(action) {
  showError();
  const stopWatching = watchServer((isAlive) => showError(isAlive ? "" : LOST));
  try {
    await action();
    showError();
  } catch (error) {
    if (error.name === "AbortError") return;
    showError(error.message);
    if (error.needsToken) askForToken();
  } finally {
    stopWatching();
  }
}

function askForToken() {
  login.hidden = false;
  token.select();
}

/** Show a document of the server in a dialog, because a link could not send the token. */
async function showDocument(path) {
  const text = await requestText(path);
  const content = path.endsWith(".json") ? JSON.stringify(JSON.parse(text), null, 2) : text;
  const title = element("h2", {}, new URL(path, location.href).href);
  const close = element("button", { onclick: () => dialog.close() }, "Close");
  const dialog = element("dialog", { onclose: () => dialog.remove() });
  dialog.append(element("div", { className: "row" }, title, close), element("pre", {}, content));
  document.body.append(dialog);
  dialog.showModal();
}

/** Pass the description of the model to `showModel`, now and after each new token. */
export function openPage(showModel) {
  const connect = () => attempt(async () => {
    const model = await requestJson("page/model");
    login.hidden = true;
    showName(model.names[0]);
    byId("weights").textContent = model.weights;
    showModel(model);
  });
  login.onsubmit = (event) => {
    event.preventDefault();
    store({ token: token.value.trim() });
    connect();
  };
  byId("error").after(login);
  for (const [label, path] of Object.entries(DOCUMENTS)) {
    const onclick = () => attempt(() => showDocument(path));
    byId("links").append(element("button", { className: "link", onclick }, label), " ");
  }
  connect();
}
