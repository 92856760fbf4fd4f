// The drawing of the replicated log: one row of entries per node, aligned by index.

import { formatNumber, h } from "./dom.js";
import { formatState } from "./drawings.js";
import { chooseColumns, findConflict, termAt } from "./log.js";

const COLUMN_COUNT = 12; // as in style.css
const DIGITS_PER_COLUMN = 3;
const TERM_COLOR_COUNT = 4; // as in style.css

export const termTone = (term) => `term-${term % TERM_COLOR_COUNT}`;

/**
 * Draw `rows` ({name, state, log, isStale, startsSide}) and a legend. log.js describes a `log`.
 *
 * `log` may be missing. A stale row is dimmed. `startsSide` draws the line of a partition above the row.
 */
export function logDiagram(rows) {
  const logs = rows.map((row) => row.log).filter(Boolean);
  const columns = chooseColumns(logs, COLUMN_COUNT);
  const drawnRows = rows.map((row) => logRow(row, columns, row.log && findConflict(row.log, logs)));
  return h("div", { class: "log" }, indexLabels(columns), drawnRows, legend(drawnRows));
}

/** Label the columns. Long indexes need several columns' width, so some are left out. */
function indexLabels(columns) {
  let nextFree = 0;
  const labels = columns.map(({ first, last }, position) => {
    if (first < last || position < nextFree) return h("span");
    nextFree = position + Math.ceil(String(first).length / DIGITS_PER_COLUMN);
    return h("span", {}, first);
  });
  return h("div", { class: "log-indexes", "aria-hidden": "true" }, labels);
}

function logRow({ name, state, log, isStale, startsSide }, columns, conflict) {
  const held = columns.filter(({ first }) => first <= log?.lastIndex);
  const terms = held
    .filter(({ first, last }) => first === last)
    .map(({ first }) => `entry ${first} of term ${termAt(log, first) ?? "unknown"}`);
  const summary = log ? `${isStale ? "last seen: " : ""}${summarize(log, conflict)}` : "log unknown";
  return h(
    "div",
    { class: classes("log-row", isStale && "stale", startsSide && "starts-side"), "data-subject": name },
    h(
      "div",
      { class: "log-heading" },
      h("strong", {}, name),
      h("span", { class: `log-role ${state}` }, formatState(state)),
      h("span", { class: classes("log-summary", conflict && "bad"), title: summary }, summary),
    ),
    h(
      "div",
      { class: "log-entries", role: "img", "aria-label": `Log of ${name}: ${terms.join(", ")}` },
      held.map((column) => logCell(log, column, conflict)),
    ),
  );
}

function summarize({ lastIndex, commitIndex }, conflict) {
  if (conflict === lastIndex) return `entry ${conflict} will be replaced`;
  if (conflict) return `${conflict}–${lastIndex} will be replaced`;
  const pending = lastIndex > commitIndex ? `, ${formatNumber(lastIndex - commitIndex)} pending` : "";
  return `commit index ${commitIndex}${pending}`;
}

function logCell(log, { first, last }, conflict) {
  if (first < last)
    return h("span", { class: "log-gap", title: `Entries ${first}–${Math.min(last, log.lastIndex)}` }, "⋯");
  const term = termAt(log, first);
  const className = classes(
    "log-entry",
    term ? termTone(term) : "term-unknown",
    first <= log.commitIndex && "committed",
    first >= conflict && "conflict",
  );
  return h("span", { class: className, "data-index": first, title: `Entry ${first}` }, term ?? "?");
}

/** Explain the kinds of entries in `drawnRows`. The other items keep their space, so that nothing moves. */
function legend(drawnRows) {
  const item = (selector, className, label, text) =>
    h(
      "span",
      { class: !drawnRows.some((row) => row.querySelector(selector)) && "unused" },
      h("span", { class: `log-entry ${className}` }, label),
      text,
    );
  return h(
    "div",
    { class: "log-legend quiet" },
    h(
      "p",
      {},
      "A box is an entry, labeled and colored by term. Its index is at the top. Some entries are internal.",
    ),
    item(".committed", "committed", "", "committed"),
    item(".log-entry:not(.committed)", "", "", "pending: not known to be committed"),
    item(".conflict", "conflict", "", "conflicts with a committed entry"),
    item(".term-unknown", "term-unknown committed", "?", "term unknown"),
  );
}

const classes = (...names) => names.filter(Boolean).join(" ");
