// Builds and updates elements. Strings always become text nodes, so a run can never inject markup.

export const BLANK = "–";
export const $ = (selector) => document.querySelector(selector);

const present = (children) => children.flat(Infinity).filter((child) => child != null && child !== false);

function setAttribute(element, name, value) {
  if (name === "style") element.style.cssText = value; // the page's policy forbids the attribute
  else element.setAttribute(name, value);
}

function filled(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (value != null) setAttribute(element, name, value);
  }
  element.append(...present(children));
  return element;
}

export const html = (tag, attributes = {}, ...children) => filled(document.createElement(tag), attributes, children);
export const svg = (tag, attributes = {}, ...children) =>
  filled(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);

/** Replace a parent's children, changing only what differs, so that focus and scrolling are kept. */
export function update(parent, ...children) {
  const wanted = [...html("div", {}, children).childNodes];
  const keyOf = (node) => node.dataset?.key;
  wanted.forEach((node, index) => {
    const there = parent.childNodes[index];
    const old = keyOf(node) ? [...parent.children].find((each) => keyOf(each) === keyOf(node)) : there;
    const kept = old?.nodeName === node.nodeName ? old : node;
    if (kept !== there) parent.insertBefore(kept, there ?? null);
    if (!kept.isEqualNode(node)) copy(node, kept);
  });
  while (parent.childNodes.length > wanted.length) parent.lastChild.remove();
}

function copy(source, target) {
  if (source.nodeType === Node.TEXT_NODE) {
    target.data = source.data;
    return;
  }
  for (const name of target.getAttributeNames()) {
    if (name !== "open" && !source.hasAttribute(name)) target.removeAttribute(name);
  }
  for (const { name, value } of source.attributes) setAttribute(target, name, value);
  update(target, [...source.childNodes]);
}

/** Build a region that can be scrolled, also with the keyboard. */
export const scrolling = (label, ...children) =>
  html("div", { class: "scroll", tabindex: 0, role: "group", "aria-label": label }, children);

/**
 * Build a table from columns of [heading, class, cell function]. Empty columns are left out.
 * With `keyOf`, a row keeps its elements when it moves. `head` builds the cell of a heading.
 */
export function table(label, rows, columns, kind, { keyOf, head = plainHead } = {}) {
  const shown = columns
    .map(([heading, style, cell]) => ({ heading, style, cells: rows.map((row) => cell(row) || BLANK) }))
    .filter(({ cells }) => cells.some((cell) => cell !== BLANK));
  const line = (row, index) =>
    html("tr", { "data-key": keyOf?.(row) }, shown.map(({ heading, style, cells }) =>
      style === "name"
        ? html("th", { scope: "row" }, cells[index])
        : html("td", { class: style, "data-label": heading, "data-blank": cells[index] === BLANK || null }, cells[index])));
  const headings = shown.map(({ heading, style }) => head(heading, style));
  return rows.length > 0 && scrolling(label,
    html("table", { class: kind }, html("thead", {}, html("tr", {}, headings)), html("tbody", {}, rows.map(line))));
}

export const plainHead = (heading, style) => html("th", { scope: "col", class: style }, heading);

const PASSING_STATES = ["running", "stopping", "cancelling", "queued", "reading", "training", "straggler"];

/** Return a state, or "offline" if it may have changed since the connection was lost. */
export const shownState = (state, isConnected) => (!isConnected && PASSING_STATES.includes(state) ? "offline" : state);

const TONES = {
  good: ["running", "done", "training", "healed", "rejoined", "returned"],
  warn: ["straggler", "suspected", "set aside", "interrupted", "cut short", "stopping", "cancelling", "offline", "warning", "fault", "rejected"],
  bad: ["lost", "refused", "failed", "error"],
};

export function pill(state, title) {
  const tone = Object.keys(TONES).find((name) => TONES[name].includes(state)) ?? "muted";
  return html("span", { class: `pill ${tone}`, title }, state);
}

export const bar = (fraction, mark) =>
  html("span", { class: "bar" },
    html("i", { style: `width: ${100 * Math.min(1, fraction)}%` }),
    mark != null && html("u", { style: `left: ${100 * mark}%` }));

export const small = (...children) => html("small", {}, children);
export const legend = (...entries) => html("p", { class: "legend" }, entries);
export const hint = (text) => html("span", { class: "hint" }, text);
export const swatch = (colour, text, value) =>
  html("span", {}, html("i", { style: `background: var(${colour})` }), text, value && [" ", html("b", {}, value)]);

const NUM_STYLED_COLOURS = 8; // that style.css defines
const GOLDEN_ANGLE = 137.5; // in degrees, so that no hue comes close to an earlier one

/** Return the name of the variable that holds the colour of a series. No two series share one. */
export function seriesColour(index) {
  if (index >= NUM_STYLED_COLOURS) document.documentElement.style.setProperty(`--c${index}`, `oklch(0.65 0.15 ${(index * GOLDEN_ANGLE) % 360})`);
  return `--c${index}`;
}
