// Auto-refreshing cards, with helpers for their tables, filters and pagination.

import { staleNotice } from "./api.js";
import { card, h, mutedText, notice, patchChildren, pollWhileVisible, row, sleep, table } from "./dom.js";
import { cluster } from "./model.js";
import { replaceQuery } from "./shell.js";

const FOLLOW_INTERVAL_MS = 1000;
// A reload is followed by a pause of this many times its duration.
const FOLLOW_PAUSE_FACTOR = 20;
const MAX_FOLLOW_PAUSE_MS = 30_000;
const MAX_STALE_PAUSE_MS = 3000;

/** Return the notice for a failed reload. `hasData` says whether an earlier result is still shown. */
export const reloadFailure = (error, hasData) =>
  notice("bad", error.message, hasData && " The data below is stale.");

/**
 * Return a card with `staticContent` and the result of `load`, reloaded every second until `signal` aborts.
 */
export function liveCard(title, signal, load, ...staticContent) {
  const [errorBox, content] = [h("div"), h("div", { class: "records" })];
  pollWhileVisible(1000, signal, async () => {
    try {
      patchChildren(content, await load());
      patchChildren(errorBox);
    } catch (error) {
      patchChildren(errorBox, reloadFailure(error, content.hasChildNodes()));
    }
  });
  return card(title, errorBox, staticContent, content);
}

/**
 * Call `reload(revision)` while the page is visible, if the store may have changed, until `signal` aborts.
 *
 * It polls, because a watch would deliver every change of a busy store. `revision` is the store's, or Infinity
 * if that is unknown. `reload` shows its own errors, and may resolve to false to be called again. It is also
 * called for as long as `isStale()` says that what is shown is marked as stale.
 */
export function followChanges(signal, reload, isStale) {
  let seenRevision = null;
  let [endedAt, pauseMs] = [0, 0];
  sleep(FOLLOW_INTERVAL_MS).then(() =>
    pollWhileVisible(FOLLOW_INTERVAL_MS, signal, async () => {
      const isInDoubt = isStale() || cluster.spareVoters < 0;
      const startedAt = performance.now();
      if (startedAt - endedAt < Math.min(pauseMs, isInDoubt ? MAX_STALE_PAUSE_MS : MAX_FOLLOW_PAUSE_MS))
        return;
      // In a sharded store, the other groups have revisions of their own.
      const revision =
        isInDoubt || cluster.group ? Infinity : Math.max(...cluster.nodes.map((node) => node.revision ?? 0));
      if (revision === seenRevision && revision < Infinity) return;
      if ((await reload(revision)) !== false) seenRevision = revision;
      endedAt = performance.now();
      // A reload that has waited for a quorum says nothing about the cost of the next.
      pauseMs = isInDoubt && !isStale() ? 0 : FOLLOW_PAUSE_FACTOR * (endedAt - startedAt);
    }),
  );
}

/** Return a function that tells whether `text` is a part of one of its arguments, in any case. */
export function makeFilter(text) {
  const part = text.trim().toLowerCase();
  return (...fields) =>
    fields.flat().some((field) =>
      String(field ?? "")
        .toLowerCase()
        .includes(part),
    );
}

/**
 * Render `rows` as a table, with a warning if `response` is stale. `label` is a plural noun.
 *
 * `isFiltered` and `isLaterPage` say that other rows may exist, even if there are none here.
 */
export function resultTable(response, label, headings, rows, { isFiltered, isLaterPage } = {}) {
  const noun = label.toLowerCase();
  const emptyText = isFiltered
    ? `No ${noun} match the filter.`
    : `There are no ${isLaterPage ? "more " : ""}${noun}.`;
  return [
    h("div", {}, staleNotice(response)),
    rows.length ? table(label, headings, rows) : mutedText(emptyText),
  ];
}

// Cursors only lead forward. This maps the link to a page to the cursor of the page before it.
const previousCursors = new Map();
const MAX_PREVIOUS_CURSORS = 1000;

/**
 * Return the `load` function of a live card that shows the page at `cursor`, with links to other pages.
 *
 * `loadPage(cursor)` resolves to {content, nextCursor, isEmpty}. `buildHref` maps a cursor (null for the first
 * page) to a URL. When the last page loses its last row, the card shows the page before it.
 */
export function paginate(signal, cursor, buildHref, loadPage) {
  let hadRows = false;
  return async function load() {
    const { content, nextCursor, isEmpty } = await loadPage(cursor);
    if (isEmpty && hadRows && cursor && !nextCursor && !signal.aborted) {
      cursor = previousCursors.get(buildHref(cursor)) ?? null;
      replaceQuery(buildHref(cursor).split("?")[1]);
      return load();
    }
    hadRows ||= !isEmpty;
    if (nextCursor) previousCursors.set(buildHref(nextCursor), cursor);
    if (previousCursors.size > MAX_PREVIOUS_CURSORS)
      previousCursors.delete(previousCursors.keys().next().value);
    return [
      content,
      (cursor || nextCursor) &&
        row(
          cursor && h("a", { href: buildHref(null) }, "First page"),
          nextCursor && h("a", { href: buildHref(nextCursor) }, "Next page"),
        ),
    ];
  };
}
