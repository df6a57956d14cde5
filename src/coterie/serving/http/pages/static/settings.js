// The settings of a chat, which a reload keeps.

import { byId, element } from "./dom.js";
import { showName } from "./frame.js";
import { store, stored } from "./storage.js";

const TYPED = ["system", "temperature", "length"];

/** Return a number, or else the typed text, for which the server names the problem. */
function numberIn(id) {
  const text = byId(id).value.trim();
  if (!text) return undefined;
  return Number.isFinite(Number(text)) ? Number(text) : text;
}

export const readSettings = () => ({
  system: byId("system").value.trim(),
  isText: byId("mode").value === "text",
  options: { model: byId("model").value || undefined, temperature: numberIn("temperature"), max_tokens: numberIn("length") },
});

function showChoice() {
  const name = byId("model").value;
  if (!name) return;
  showName(name);
  byId("invitation").textContent = readSettings().isText ? `Write a text for ${name} to continue` : `Chat with ${name}`;
}

export function showModels({ names, hasChatTemplate }) {
  const { model, mode } = names.includes(stored.settings?.model) ? stored.settings : {};
  byId("model").replaceChildren(...names.map((value) => element("option", { value }, value)));
  byId("models").hidden = names.length < 2;
  byId("model").value = model ?? names[0];
  byId("mode").value = mode ?? (hasChatTemplate ? "chat" : "text");
  showChoice();
}

byId("toggle").onclick = () => {
  byId("settings").hidden = !byId("settings").hidden;
  byId("toggle").ariaExpanded = !byId("settings").hidden;
};
byId("settings").oninput = () => {
  const ids = byId("model").value ? [...TYPED, "model", "mode"] : TYPED;
  store({ settings: { ...stored.settings, ...Object.fromEntries(ids.map((id) => [id, byId(id).value])) } });
  showChoice();
};
for (const id of TYPED) byId(id).value = stored.settings?.[id] ?? byId(id).value;
