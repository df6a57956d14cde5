// Formats numbers, durations and sizes.

import { BLANK } from "./dom.js";

const orBlank = (format) => (value) => (Number.isFinite(value) ? format(value) : BLANK);
const whole = new Intl.NumberFormat("en", { maximumFractionDigits: 0 });
const compact = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 4 });
const digits = (value, num) => Number(value.toPrecision(num));

export const number = orBlank((value) => {
  const size = Math.abs(value);
  if (size && (size < 1e-3 || size >= 1e12)) return digits(value, 3).toExponential();
  return size >= 100 ? whole.format(value) : `${digits(value, 4)}`;
});

export const short = (value) => (value >= 1e4 && value < 1e12 ? compact.format(value) : number(value));
export const percent = orBlank((value) => `${Math.round(100 * value)}%`);
export const finePercent = orBlank((value) => (value < 0.1 ? `${(100 * value).toFixed(1)}%` : percent(value)));
export const gain = orBlank((value) => `${value < -0.005 ? "−" : value < 0.005 ? "±" : "+"}${percent(Math.abs(value))}`);
export const counted = (num, noun, plural = `${noun}s`) => `${number(num)} ${num === 1 ? noun : plural}`;
export const sentence = (text) => text.charAt(0).toUpperCase() + text.slice(1);
export const byName = new Intl.Collator("en", { numeric: true }).compare;

export const duration = orBlank((seconds) => {
  if (seconds > 0 && seconds < 0.9995) return `${digits(1000 * seconds, 3)} ms`;
  if (seconds < 99.95) return `${Number(seconds.toFixed(1))} s`;
  const [total, large, little] =
    seconds < 3599.5 ? [Math.round(seconds), "min", "s"] : [Math.round(seconds / 60), "h", "min"];
  return `${Math.floor(total / 60)} ${large}${total % 60 ? ` ${total % 60} ${little}` : ""}`;
});

export const bytes = orBlank((value) => {
  const power = Math.min(4, Math.floor(Math.log10(Math.max(1, value)) / 3));
  return `${digits(value / 1000 ** power, 3)} ${["B", "kB", "MB", "GB", "TB"][power]}`;
});
