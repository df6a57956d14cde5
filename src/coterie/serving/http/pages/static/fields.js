// The controls of a model's form. None of them judges or changes what the user enters.

import { element } from "./dom.js";
import { drawing } from "./drawing.js";

const MIN_DRAWN_PIXELS = 5;
const MAX_DRAWN_PIXELS = 64;

function readFile(file) {
  return new Promise((resolve, reject) => {
    const reader = new FileReader();
    reader.onload = () => resolve({ b64: reader.result.split(",").at(-1) });
    reader.onerror = () => reject(new Error(`${file.name} has changed or cannot be read. Choose it again.`));
    reader.readAsDataURL(file);
  });
}

function cellControls({ choices }, id) {
  const input = element("input", { id, placeholder: "missing", autocomplete: "off", dir: "auto" });
  if (!choices.length) return { parts: [input], read: () => input.value };
  const list = element("datalist", { id: `${id}-choices` });
  for (const value of choices) list.append(element("option", { value }));
  input.setAttribute("list", list.id);
  return { parts: [input, list], read: () => input.value };
}

function textControls(field, id) {
  const text = element("textarea", { id, dir: "auto" });
  return { parts: [text], read: () => text.value };
}

/** Return nested lists of zeros, with one entry where any size is allowed. */
const zeros = ([size, ...rest]) => (size === undefined ? 0 : Array(Math.abs(size)).fill(zeros(rest)));

function numberControls({ shape }, id) {
  const text = element("textarea", { id, value: JSON.stringify(zeros(shape)), spellcheck: false });
  const sides = shape.slice(-2);
  const canDraw =
    sides.length === 2 &&
    !shape.includes(-1) &&
    sides.every((size) => size >= MIN_DRAWN_PIXELS && size <= MAX_DRAWN_PIXELS);

  function showPixels(pixels) {
    const numChannels = shape.slice(0, -2).reduce((a, b) => a * b, 1);
    text.value = JSON.stringify(Array(numChannels).fill(pixels).flat());
    text.dispatchEvent(new Event("input", { bubbles: true }));
  }

  return { parts: [...(canDraw ? drawing(...sides, showPixels) : []), text], read: () => text.value };
}

function fileControls({ kind }, id) {
  const input = element("input", { id, type: "file", accept: `${kind}/*` });
  const preview = element("img", { alt: "The chosen image", hidden: true });
  preview.onload = () => (preview.hidden = false);
  input.oninput = () => {
    preview.hidden = true;
    URL.revokeObjectURL(preview.src);
    if (kind === "image" && input.files.length) preview.src = URL.createObjectURL(input.files[0]);
  };
  return { parts: [input, preview], read: () => (input.files.length ? readFile(input.files[0]) : "") };
}

/** A table is either a file or pasted rows. A file hides the rows, so only one of them is in view. */
function tableControls({ name }, id) {
  const input = element("input", { id, type: "file", accept: ".csv,.tsv,.txt" });
  const label = "Or paste the rows, with their header";
  const text = element("textarea", { placeholder: label, ariaLabel: label, spellcheck: false });
  const remove = element("button", { type: "button", hidden: true }, `Paste the ${name} instead`);
  input.oninput = () => {
    text.hidden = input.files.length > 0;
    remove.hidden = !text.hidden;
  };
  remove.onclick = () => {
    input.value = "";
    input.dispatchEvent(new Event("input", { bubbles: true }));
  };
  return { parts: [input, text, remove], read: () => (text.hidden ? readFile(input.files[0]) : text.value) };
}

const CONTROLS = {
  cell: cellControls,
  text: textControls,
  numbers: numberControls,
  image: fileControls,
  audio: fileControls,
  table: tableControls,
};

/** Return the element of a field, and a function that reads its text or its file. */
export function makeField(field, index) {
  const id = `field-${index}`;
  const { parts, read } = CONTROLS[field.kind](field, id);
  const label = element("label", { htmlFor: id }, `${field.name} `, element("small", {}, field.hint));
  return { name: field.name, node: element("div", { className: field.kind }, label, ...parts), read };
}
