// The page of a model that does not chat. It shows a result only beside the input that caused it.

import { byId } from "./dom.js";
import { makeField } from "./fields.js";
import { attempt, openPage } from "./frame.js";
import { resultElements } from "./result.js";
import { requestJson } from "./server.js";

let model = null;
let fields = [];
let pending = null;

function setPending(controller) {
  pending = controller;
  byId("predict").disabled = Boolean(pending);
  byId("predict").textContent = pending ? "Predicting…" : "Predict";
}

function discardResult() {
  pending?.abort();
  setPending(null);
  byId("result").replaceChildren();
}

function showModel(described) {
  // A new token for the same model keeps what the user has entered.
  const formOf = (each) => JSON.stringify([each?.names, each?.fields]);
  if (formOf(described) !== formOf(model)) {
    discardResult();
    fields = described.fields.map(makeField);
    byId("fields").replaceChildren(...fields.map((field) => field.node));
  }
  model = described;
  byId("form").hidden = false;
}

async function predict(signal) {
  const entries = await Promise.all(fields.map(async ({ name, read }) => [name, await read()]));
  const body = { model: model.names[0], values: Object.fromEntries(entries) };
  const result = await requestJson("page/predict", body, signal);
  signal.throwIfAborted();
  byId("weights").textContent = result.weights;
  byId("result").replaceChildren(...resultElements(result));
}

byId("form").oninput = discardResult;
byId("form").onsubmit = async (event) => {
  event.preventDefault();
  discardResult();
  const controller = new AbortController();
  setPending(controller);
  await attempt(() => predict(controller.signal));
  if (pending !== controller) return;
  setPending(null);
  (byId("result").firstChild ?? byId("error")).scrollIntoView({ block: "nearest" });
};
openPage(showModel);
