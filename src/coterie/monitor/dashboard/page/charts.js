// Draws charts with uPlot: lines, the range of merged values, a goal, failures and decisions.

import { html, legend, small, swatch, update } from "./dom.js";
import { duration, number, short } from "./format.js";

const HEIGHT_PX = 200;
const NEAR_PX = 6; // how close the cursor must be to a mark
const MAX_LABELS = 12;
const MAX_FAILURE_LINES = 4; // more would hide the curves
const TICKS = {
  elapsed_s: [0.01, 0.1, 0.2, 0.5, 1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1800].concat(
    [1, 2, 6, 12, 24, 48, 120, 240, 1200, 12000].map((hours) => 3600 * hours)),
  step: Array.from({ length: 39 }, (_, index) => [1, 2, 5][index % 3] * 10 ** Math.floor(index / 3)),
};

const cssValue = (name) => getComputedStyle(document.documentElement).getPropertyValue(name).trim();

/** Label the time axis in the largest unit that suits the distance between ticks. */
function timeLabels(_, ticks) {
  const [unit_s, unit] = [[3600, "h"], [60, "min"]].find(([size]) => ticks.every((tick) => tick % (size / 2) === 0)) ?? [1, "s"];
  return ticks.map((tick) => `${Number((tick / unit_s).toFixed(2))} ${unit}`);
}

class Chart {
  constructor(title) {
    this.place = small();
    this.values = legend();
    this.tip = html("p", { class: "tip" });
    this.area = html("div", { class: "plot", tabindex: 0, role: "group", "aria-label": `${title}. Use the arrow keys to read values.` });
    this.element = html("figure", {}, html("figcaption", {}, html("h3", {}, title), this.place), this.area, this.values, this.tip);
    this.area.onkeydown = (event) => this.moveCursor(event);
    this.area.onfocus = () => this.element.setAttribute("aria-live", "polite");
    this.area.onblur = () => {
      this.element.removeAttribute("aria-live");
      this.plot.setCursor({ left: -10, top: -10 });
    };
    this.observer = new ResizeObserver(() => this.plot.setSize(this.size()));
    this.observer.observe(this.area);
  }

  size() {
    return { width: this.area.clientWidth, height: HEIGHT_PX };
  }

  show(spec, { axis, isLog, theme, marks }) {
    const { lines } = spec;
    const first = lines[0].curve;
    const isPositive = lines.every(({ curve }) => (curve.low ?? curve.mean).every((value) => value > 0));
    const form = {
      isLog: isLog && isPositive && /loss$/i.test(spec.title),
      hasBand: Boolean(first.low) && lines.filter((line) => !line.isReference).length === 1,
    };
    const shape = JSON.stringify([axis, theme, form, spec.goal, lines.map((line) => [line.label, line.colour])]);
    if (shape === this.shape && marks === this.marks && lines.every((l, i) => l.curve === this.spec.lines[i].curve)) return;
    Object.assign(this, { spec, axis, marks });
    const tables = lines.map(({ curve }) => [curve[axis], curve.mean]);
    const data = uPlot.join(form.hasBand ? [...tables, [first[axis], first.high, first.low]] : tables);
    if (shape === this.shape) {
      this.plot.setData(data, !this.isZoomed);
      if (this.isZoomed) this.plot.redraw();
    } else {
      this.plot?.destroy();
      Object.assign(this, { shape, isZoomed: false });
      this.plot = new uPlot(this.options(form), data, this.area);
      this.plot.over.addEventListener("dblclick", () => (this.isZoomed = false), { capture: true });
    }
    this.describe(this.plot);
  }

  options({ isLog, hasBand }) {
    const { lines, fromZero, goal } = this.spec;
    const range = (_, low, high) =>
      uPlot.rangeNum(fromZero || low === high ? Math.min(0, low) : Math.min(low, goal ?? low), Math.max(high, goal ?? high), 0.1, true);
    const series = lines.map(({ colour, isReference }, index) => ({
      stroke: cssValue(colour),
      width: isReference ? 1.25 : 1.75,
      dash: isReference ? [4, 4] : [],
      spanGaps: true,
      points: { show: () => this.spec.lines[index].curve.mean.length < 16, size: 5, fill: cssValue(colour) },
    }));
    const edge = { width: 0, spanGaps: true, points: { show: false } };
    return {
      ...this.size(),
      padding: [12, 20, 0, 0],
      legend: { show: false },
      cursor: { y: false },
      scales: {
        x: { time: false, range: (plot, low, high) => (this.isZoomed ? [low, high] : this.span(plot)) },
        y: isLog ? { distr: 3 } : { range },
      },
      axes: this.axes(),
      series: [{}, ...series, ...(hasBand ? [edge, { ...edge }] : [])],
      bands: hasBand ? [{ series: [lines.length + 1, lines.length + 2], fill: `${series[0].stroke}30` }] : [],
      hooks: {
        draw: [(plot) => this.drawMarks(plot)],
        setCursor: [(plot) => this.describe(plot)],
        setSelect: [() => (this.isZoomed = true)],
      },
    };
  }

  /** Return the range from the start of the run to its last value or failure. */
  span(plot) {
    return [0, Math.max(plot.data[0].at(-1), this.marks.failure.at(-1)?.[this.axis] ?? 0) || 1];
  }

  axes() {
    const common = { stroke: cssValue("--muted"), font: `11px ${cssValue("font-family")}`, ticks: { show: false } };
    const labels = (format) => (_, ticks) => ticks.map((tick) => (tick == null ? "" : format(tick)));
    const x = { size: 26, space: 56, incrs: TICKS[this.axis], values: this.axis === "step" ? labels(short) : timeLabels };
    const y = {
      size: (_, texts) => 12 + 7 * Math.max(2, ...(texts ?? []).map((text) => text.length)),
      values: labels(this.spec.format === number ? short : this.spec.format),
    };
    return [{ ...common, ...x, grid: { show: false } }, { ...common, ...y, grid: { stroke: cssValue("--track"), width: 1 } }];
  }

  drawMarks(plot) {
    const { ctx } = plot;
    const [left, top, width, height] = ["left", "top", "width", "height"].map((side) => plot.bbox[side] / uPlot.pxRatio);
    const places = (kind) =>
      this.marks[kind].map((mark) => plot.valToPos(mark[this.axis], "x")).filter((x) => x >= 0 && x <= width + 1);
    ctx.save();
    ctx.scale(uPlot.pxRatio, uPlot.pxRatio);
    ctx.translate(left, top);
    ctx.lineWidth = 1;
    ctx.setLineDash([3, 3]);
    ctx.fillStyle = cssValue("--muted");
    for (const x of places("decision")) ctx.fill(new Path2D(`M${x - 2.5} ${height}a2.5 2.5 0 1 0 0 -.01z`));
    ctx.fillStyle = ctx.strokeStyle = cssValue("--bad");
    for (const x of places("failure")) {
      ctx.fill(new Path2D(`M${x} 0l-4.5 -8h9z`));
      if (this.marks.failure.length <= MAX_FAILURE_LINES) ctx.stroke(new Path2D(`M${x} 0v${height}`));
    }
    ctx.strokeStyle = cssValue("--good");
    if (this.spec.goal != null) ctx.stroke(new Path2D(`M0 ${plot.valToPos(this.spec.goal, "y")}h${width}`));
    ctx.restore();
  }

  /** Show the values at the cursor, or the latest values if there is no cursor. */
  describe(plot) {
    const { axis, spec: { lines, format, goal } } = this;
    const x = plot.data[0][plot.cursor.idx];
    const valueOf = (curve) => (x == null ? curve.last : curve.mean[curve[axis].findLastIndex((at) => at <= x)]);
    const isNear = (mark) => Math.abs(plot.valToPos(mark[axis], "x") - plot.cursor.left) < NEAR_PX;
    const mark = x != null && [...this.marks.failure, ...this.marks.decision].find(isNear);
    update(this.place, x != null && (axis === "step" ? `step ${number(x)}` : duration(x)));
    update(this.values,
      lines.slice(0, MAX_LABELS).map(({ colour, label, curve }) => swatch(colour, label || (lines.length > 2 && "all"), x == null && curve.last == null ? "NaN" : format(valueOf(curve)))),
      lines.length > MAX_LABELS && html("span", {}, `and ${lines.length - MAX_LABELS} more`),
      goal != null && swatch("--good", "target", format(goal)));
    update(this.tip, mark && `${mark.label}: ${mark.text}`);
  }

  moveCursor(event) {
    const xs = [...new Set(this.plot.data[0])];
    const at = this.plot.cursor.idx == null ? xs.length : xs.indexOf(this.plot.data[0][this.plot.cursor.idx]);
    const stride = event.shiftKey ? 10 : 1;
    const next = { ArrowLeft: at - stride, ArrowRight: at + stride, Home: 0, End: xs.length }[event.key];
    if (next == null) return;
    event.preventDefault();
    this.plot.setCursor({ left: this.plot.valToPos(xs[Math.max(0, Math.min(xs.length - 1, next))], "x"), top: 0 });
  }

  remove() {
    this.observer.disconnect();
    this.plot.destroy();
    this.element.remove();
  }
}

/** Return a function that keeps the charts of a container up to date. */
export function chartGrid(container) {
  const charts = new Map();
  return (specs, settings) => {
    for (const [title, chart] of charts) {
      if (specs.some((spec) => spec.title === title)) continue;
      chart.remove();
      charts.delete(title);
    }
    specs.forEach(({ title }, index) => {
      if (charts.has(title)) return;
      charts.set(title, new Chart(title));
      container.insertBefore(charts.get(title).element, container.children[index] ?? null);
    });
    for (const spec of specs) charts.get(spec.title).show(spec, settings);
  };
}
