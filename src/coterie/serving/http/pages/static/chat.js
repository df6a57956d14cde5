// The chat page. Whatever the user has typed is either in the conversation or in the message box.

import { streamReply } from "./completion.js";
import { byId } from "./dom.js";
import { attempt, openPage, showError } from "./frame.js";
import { removeMessage, showMessage } from "./messages.js";
import { readSettings, showModels } from "./settings.js";
import { store, stored } from "./storage.js";

const NO_ANSWER = "Without an answer, this turn is left out of the conversation.";
const RELOADED = "Interrupted by a reload";
const box = byId("message");
// Each message of the user is followed by its reply, which has `isOpen` while it is generated.
const history = stored.history ?? [];
let running = null;
let isLeaving = false;

const save = () => store({ history, draft: box.value });

function setRunning(controller) {
  running = controller;
  byId("stop").hidden = !running;
  byId("send").disabled = Boolean(running);
}

/** End the open turn, if there is one. `interruption` says why its reply is incomplete. */
function closeTurn(interruption = "") {
  const [question, reply] = history.slice(-2);
  if (!reply?.isOpen) return;
  reply.isOpen = false;
  if (interruption && !reply.content && !reply.reasoning_content) {
    history.splice(-2).forEach(removeMessage);
    box.value = [question.content, box.value].filter(Boolean).join("\n\n");
  } else {
    reply.note = [interruption || reply.note, !reply.content && NO_ANSWER].filter(Boolean).join(" · ");
    showMessage(reply);
  }
  save();
}

async function send(text, signal) {
  const settings = readSettings();
  const replies = streamReply([...history], text, settings, signal);
  const reply = { role: "assistant", content: "", isText: settings.isText, isOpen: true };
  history.push({ role: "user", content: text }, reply);
  history.slice(-2).forEach(showMessage);
  box.value = "";
  isLeaving = false;
  save();
  try {
    for await (const grown of replies) showMessage(Object.assign(reply, grown));
    closeTurn();
  } catch (error) {
    closeTurn(signal.aborted ? "Stopped" : isLeaving ? RELOADED : "Interrupted by an error");
    if (error.code === "context_length_exceeded" && history.length) error.message += " Or start a new chat.";
    throw error;
  }
}

byId("form").onsubmit = async (event) => {
  event.preventDefault();
  if (running || !box.value.trim()) return;
  setRunning(new AbortController());
  box.focus();
  await attempt(() => send(box.value, running.signal));
  setRunning(null);
};
byId("stop").onclick = () => {
  running?.abort();
  box.focus();
};
byId("clear").onclick = () => {
  running?.abort();
  history.splice(0).forEach(removeMessage);
  save();
  showError();
  box.focus();
};
box.onkeydown = (event) => {
  if (event.key !== "Enter" || event.shiftKey || event.isComposing) return;
  event.preventDefault();
  byId("form").requestSubmit();
};
box.oninput = save;
// A browser that leaves the page ends its requests as if the network had failed.
addEventListener("beforeunload", () => (isLeaving = true));
// This keeps the part of a reply that has arrived, without saving after every token.
addEventListener("pagehide", save);

box.value = stored.draft ?? box.value;
history.forEach(showMessage);
closeTurn(RELOADED);
openPage(showModels);
