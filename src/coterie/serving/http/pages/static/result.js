// Shows a result, whose texts the server has written as `coterie predict` does.

import { element } from "./dom.js";

const WORD = /^[!-~]{1,32}$/; // A date or a number must not wrap at a hyphen.

function tableOf({ title, columns, rows, bars }) {
  const section = element("section", { tabIndex: 0 }, ...(title ? [element("h2", {}, title)] : []));
  if (!rows.length) {
    section.append("The model has found none.");
    return section;
  }
  const table = element("table", {}, element("tr", {}, ...columns.map((name) => element("th", {}, name))));
  rows.forEach((cells, index) => {
    const row = element("tr", {}, ...cells.map((cell) => element("td", {}, element("bdi", { className: WORD.test(cell) ? "word" : "" }, cell))));
    if (bars.length) row.append(element("td", {}, element("meter", { value: bars[index], ariaHidden: true })));
    table.append(row);
  });
  section.append(table);
  return section;
}

export function resultElements({ warnings, tables }) {
  return [...warnings.map((text) => element("p", {}, text)), ...tables.map(tableOf)];
}
