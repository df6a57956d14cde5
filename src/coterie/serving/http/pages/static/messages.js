// Shows the messages of a conversation.

import { byId, element } from "./dom.js";

const AT_END_PX = 40;
const main = document.querySelector("main");
const articles = new WeakMap();

// Raw HTML stays text, and an image would make the browser contact the address that a model names.
const markdown = markdownit({ html: false, breaks: true }).disable("image");
markdown.validateLink = (address) => /^(https?:\/\/|mailto:)/i.test(address);

function addArticle({ role }) {
  const thought = element("details", {}, element("summary", {}, "Reasoning"), element("div", { dir: "auto" }));
  const parts = [thought, element("div", { dir: "auto" }), element("small")];
  return byId("messages").appendChild(element("article", { className: role, ariaLabel: role }, ...parts));
}

/** Add a message, or update it if it is already shown. */
export function showMessage(message) {
  const { role, content, reasoning_content: reasoning = "", isText, isOpen = false, note = "" } = message;
  const isNew = !articles.has(message);
  const follows = isNew || main.scrollHeight - main.scrollTop - main.clientHeight < AT_END_PX;
  if (isNew) articles.set(message, addArticle(message));
  const article = articles.get(message);
  const [thought, body, footnote] = article.children;
  article.ariaBusy = isOpen;
  thought.hidden = !reasoning.trim();
  thought.lastChild.textContent = reasoning.trim();
  footnote.textContent = note;
  if (role === "user" || isText) {
    body.textContent = content;
  } else {
    body.className = "markdown";
    body.innerHTML = markdown.render(content).trimEnd();
    for (const link of body.querySelectorAll("a")) Object.assign(link, { target: "_blank", rel: "noopener noreferrer" });
  }
  if (follows) main.scrollTop = main.scrollHeight;
}

export function removeMessage(message) {
  articles.get(message)?.remove();
}
