// Formatting of durations and relative times.

import { formatNumber, h } from "./dom.js";

const UNITS = [
  ["days", 86_400],
  ["h", 3600],
  ["min", 60],
];

export const formatMilliseconds = (ms) => (ms < 1000 ? `${ms} ms` : `${formatNumber(ms / 1000, 1)} s`);

export function formatDuration(seconds) {
  const [unit, size] = UNITS.find(([, size]) => seconds >= 2 * size) ?? ["s", 1];
  return `${formatNumber(Math.floor(seconds / size))} ${unit}`;
}

/** Render an optional ISO timestamp like "5 min ago", with the local time as a tooltip. */
export function relativeTime(isoTime) {
  if (!isoTime) return null;
  const time = new Date(isoTime);
  const seconds = (time - Date.now()) / 1000;
  const label = seconds > 0 ? `in ${formatDuration(seconds)}` : `${formatDuration(Math.abs(seconds))} ago`;
  return h("span", { class: "whole", title: time.toLocaleString() }, label);
}
