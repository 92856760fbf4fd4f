// The stories of jobs: their attempts and outcomes, which the nodes derive from the key history.

import { badge, formatNumber, h, mutedText, noWrap, table } from "./dom.js";
import { formatDuration, formatTime } from "./times.js";

// The tones of a job's outcomes, and of its attempts' results.
const TONES = {
  done: "good",
  running: "good",
  dead: "bad",
  failed: "bad",
  crashed: "bad",
  lease_ended: "warn",
};

// The page calls a dead letter "failed" everywhere.
export const resultBadge = (result) =>
  badge(TONES[result] ?? "", result === "dead" ? "failed" : result.replace("_", " "));

// A day later, relative times would all read the same.
const localTime = (isoTime) => isoTime && noWrap(formatTime(isoTime));

function interval(start, end) {
  if (!start || !end) return null;
  const ms = Math.max(0, new Date(end) - new Date(start));
  return noWrap(ms < 2000 ? `${formatNumber(ms)} ms` : formatDuration(ms / 1000));
}

/** Render the stories of one id, newest first. */
export const storySections = (stories) =>
  stories.map((story, index) =>
    h("div", {}, h("h3", {}, index ? "An earlier job with this id" : "History"), storyTables(story, index)),
  );

function storyTables({ outcome, enqueued, ended, attempts, has_all_attempts: hasAll }, index) {
  const suffix = index ? ` of earlier job ${index}` : "";
  const rows = attempts.map((attempt) => [
    formatNumber(attempt.number),
    localTime(attempt.due),
    interval(attempt.due, attempt.started),
    localTime(attempt.started),
    interval(attempt.started, attempt.ended),
    attempt.worker,
    resultBadge(attempt.result),
    attempt.error,
  ]);
  const headings = ["Attempt", "Due", "Waited", "Started", "Duration", "Worker", "Result", "Error"];
  const summary = [outcome ? resultBadge(outcome) : "none yet", localTime(enqueued), localTime(ended)];
  return [
    table(`Outcome${suffix}`, ["Outcome", "Enqueued", "Ended"], [summary]),
    rows.length > 0 && table(`Attempts${suffix}`, headings, rows),
    outcome === "unknown"
      ? mutedText("This part of the history is no longer kept.")
      : !hasAll && mutedText("Earlier attempts may be missing."),
  ];
}
