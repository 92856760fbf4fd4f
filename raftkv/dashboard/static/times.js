// Formats durations and times, and reads the times that users type.

import { formatCount, formatNumber, h } from "./dom.js";

const UNITS = [
  ["day", 86_400],
  ["h", 3600],
  ["min", 60],
  ["s", 1],
];

export const formatMilliseconds = (ms) => (ms < 1000 ? `${ms} ms` : `${formatNumber(ms / 1000, 1)} s`);

/** Format a duration with its two largest units, like "2 days 23 h". */
export function formatDuration(seconds) {
  const first = UNITS.findIndex(([, size]) => seconds >= size);
  if (first < 0) return "0 s";
  const parts = UNITS.slice(first, first + 2).map(([unit, size]) => {
    const count = Math.floor(seconds / size);
    seconds %= size;
    return count && (unit === "day" ? formatCount(count, unit) : `${count} ${unit}`);
  });
  return parts.filter(Boolean).join(" ");
}

/** Format a TTL as one would type it, like "36h". */
export function formatTtl(ms) {
  const units = { d: 86_400_000, h: 3_600_000, m: 60_000, s: 1000, ms: 1 };
  const [unit, size] = Object.entries(units).find(([, size]) => ms % size === 0);
  return `${ms / size}${unit}`;
}

/** Format a time in the browser's zone, like "2027-01-05 16:30:20". `parsePointInTime` accepts this form. */
export function formatTime(time) {
  const date = new Date(time);
  return new Date(date - date.getTimezoneOffset() * 60_000).toISOString().slice(0, 19).replace("T", " ");
}

export const formatExpiry = (expiresAt) =>
  `in ${formatDuration((expiresAt - Date.now()) / 1000)}, at ${formatTime(expiresAt)}`;

/** Render an optional ISO timestamp like "5 min ago", with the local time as a tooltip. */
export function relativeTime(isoTime) {
  if (!isoTime) return null;
  const time = new Date(isoTime);
  const seconds = (time - Date.now()) / 1000;
  const label = seconds > 0 ? `in ${formatDuration(seconds)}` : `${formatDuration(Math.abs(seconds))} ago`;
  return h("span", { class: "whole", title: formatTime(time) }, label);
}

// The same patterns as in base/timestamps.py, so that the page reads a text as the command line does.
const DATE_AND_TIME = /^(\d{4}-\d\d-\d\d)(?:(?:[T_]|\s+)(.+))?$/i;
const TIME_OF_DAY = /^\d\d?:\d\d/;
const TIME =
  /^(?!\d\d ?-\d\d(?!:))([01]\d|2[0-3]|\d(?=:))(?:(:?)(\d\d)(?:\2(\d\d)(?:[.,](\d+))?)?)? ?(Z|([-+])(0\d|1[0-4])(?::?([0-5]\d))?)?$/i;

/**
 * Convert a date or a time to UTC. Return other input unchanged: an age, a revision, or a mistake.
 *
 * The page shows times in the browser's time zone, but the API interprets times without a zone as UTC.
 */
export function parsePointInTime(text) {
  const [, date, timeText = "00:00"] = DATE_AND_TIME.exec(text) ?? [text, null, text];
  const match = (date || TIME_OF_DAY.test(text)) && TIME.exec(timeText);
  if (!match) return text;
  const [, hour, , minute = "00", second = "00", fraction = "", zone, sign, hours = 0, minutes = 0] = match;
  const offset = zone ? (sign === "-" ? -1 : 1) * (hours * 60 + +minutes) : -new Date().getTimezoneOffset();
  const day = date ?? new Date(Date.now() + offset * 60_000).toISOString().slice(0, 10);
  const iso = `${day}T${hour.padStart(2, "0")}:${minute}:${second}.${fraction.padEnd(3, "0").slice(0, 3)}`;
  // `Date` would turn February 30 into a day in March.
  const asUtc = new Date(`${iso}Z`);
  if (asUtc.toJSON() !== `${iso}Z`) return text;
  const time = zone ? new Date(asUtc - offset * 60_000) : new Date(iso);
  if (!date && time > Date.now())
    throw new Error(`${text} is in the future. For an earlier day, add its date.`);
  if (!zone) rejectRepeatedTime(time, text);
  return time.toISOString();
}

/** Throw if the local time has occurred twice. `Date` has chosen the first one. */
function rejectRepeatedTime(time, text) {
  const nextDay = new Date(time.getTime() + 86_400_000);
  const again = new Date(time.getTime() + (nextDay.getTimezoneOffset() - time.getTimezoneOffset()) * 60_000);
  if (time < again && again <= Date.now() && again.toLocaleString() === time.toLocaleString())
    throw new Error(
      `${text} occurred twice, because the clocks went back. Enter ${time.toISOString()} or ${again.toISOString()}.`,
    );
}
