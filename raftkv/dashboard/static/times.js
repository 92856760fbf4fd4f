// Shows durations, and times as their distance from now.

import { h, number } from "./dom.js";

const UNITS = [
  ["days", 86_400],
  ["h", 3600],
  ["min", 60],
];

export function duration(seconds) {
  const [unit, size] = UNITS.find(([, size]) => seconds >= 2 * size) ?? ["s", 1];
  return `${number(Math.floor(seconds / size))} ${unit}`;
}

/** Shows a time in ISO format, if there is one, as in "5 min ago". Its tooltip has the local time. */
export function relativeTime(text) {
  if (!text) return null;
  const time = new Date(text);
  const seconds = (time - Date.now()) / 1000;
  const distance = seconds > 0 ? `in ${duration(seconds)}` : `${duration(Math.abs(seconds))} ago`;
  return h("span", { class: "whole", title: time.toLocaleString() }, distance);
}
