// Auto-refreshing cards, with helpers for their tables and pagination.

import { staleNotice } from "./api.js";
import { card, h, mutedText, notice, patchChildren, pollWhileVisible, row, sleep, table } from "./dom.js";
import { cluster } from "./model.js";

const FOLLOW_INTERVAL_MS = 1000;
// A reload is followed by a pause of this many times its duration.
const FOLLOW_PAUSE_FACTOR = 20;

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
      patchChildren(
        errorBox,
        notice("bad", error.message, content.hasChildNodes() && " The data below is stale."),
      );
    }
  });
  return card(title, errorBox, staticContent, content);
}

/**
 * Call `reload(revision)` while the page is visible, if the store may have changed, until `signal` aborts.
 *
 * It polls, because a watch would deliver every change of a busy store. `reload` may resolve to false to be
 * called again. Its errors are ignored: the health banner reports an outage.
 */
export function followChanges(signal, reload) {
  let seenRevision = null;
  sleep(FOLLOW_INTERVAL_MS).then(() =>
    pollWhileVisible(FOLLOW_INTERVAL_MS, signal, async () => {
      const revision = Math.max(...cluster.nodes.map((node) => node.revision ?? 0));
      // In a sharded store, the other groups have revisions of their own.
      if (revision === seenRevision && !cluster.group) return;
      const startedAt = performance.now();
      if ((await reload(cluster.group ? Infinity : revision).catch(() => false)) !== false)
        seenRevision = revision;
      await sleep(Math.min(FOLLOW_PAUSE_FACTOR * (performance.now() - startedAt), 30_000));
    }),
  );
}

/** Render `rows` as a table, with a warning if `response` is stale. `label` is a plural noun. */
export const resultTable = (response, label, headings, rows, hasMore) => [
  h("div", {}, staleNotice(response)),
  rows.length ? table(label, headings, rows) : mutedText(`There are no ${label.toLowerCase()}.`),
  hasMore && mutedText("There are more than these."),
];

/** Return pagination links. `buildHref` maps a cursor (null for the first page) to a URL. */
export const pageLinks = (cursor, nextCursor, buildHref) =>
  (cursor || nextCursor) &&
  row(
    cursor && h("a", { href: buildHref(null) }, "First page"),
    nextCursor && h("a", { href: buildHref(nextCursor) }, "Next page"),
  );
