// Auto-refreshing cards, with helpers for their tables and pagination.

import { staleNotice } from "./api.js";
import { card, h, mutedText, notice, patchChildren, pollWhileVisible, row, table } from "./dom.js";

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
