// A canvas for drawing a small grey image, such as a digit.

import { element } from "./dom.js";

/** Return a canvas and its Clear button. `changed` gets the pixels as numbers from 0 to 1. */
export function drawing(height, width, changed) {
  const canvas = element("canvas", { width, height, title: "Draw here" });
  const context = canvas.getContext("2d");
  const pixels = Array(height * width).fill(0);
  const reach = 1 + Math.max(0.7, width / 20);

  function update(valueAt) {
    pixels.forEach((value, index) => {
      const [column, row] = [index % width, Math.floor(index / width)];
      pixels[index] = valueAt(value, column, row);
      context.fillStyle = `rgb(${Array(3).fill(255 * pixels[index])})`;
      context.fillRect(column, row, 1, 1);
    });
    changed(pixels.map((value) => Math.round(1000 * value) / 1000));
  }

  canvas.onpointerdown = canvas.onpointermove = (event) => {
    if (!event.buttons) return;
    const x = (event.offsetX / canvas.clientWidth) * width - 0.5;
    const y = (event.offsetY / canvas.clientHeight) * height - 0.5;
    update((value, column, row) => Math.max(value, Math.min(1, reach - Math.hypot(column - x, row - y))));
  };
  context.fillRect(0, 0, width, height);
  return [canvas, element("button", { type: "button", onclick: () => update(() => 0) }, "Clear")];
}
