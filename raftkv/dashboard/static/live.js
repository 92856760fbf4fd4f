// Cards that read their content from the cluster every second.

import { staleNotice } from "./api.js";
import { card, h, mutedText, notice, patchChildren, pollWhileVisible, row, table } from "./dom.js";

/** Returns a card that shows `fixed`, and then what `load` resolves to, until `signal` aborts. */
export function liveCard(title, signal, load, ...staticContent) {
  const [errorBox, content] = [h("div"), h("div", { class: "records" })];
  pollWhileVisible(1000, signal, async () => {
    try {
      patchChildren(content, await load());
      patchChildren(errorBox);
    } catch (error) {
      patchChildren(
        errorBox,
        notice("bad", error.message, content.hasChildNodes() && " What follows is stale."),
      );
    }
  });
  return card(title, errorBox, staticContent, content);
}

/** Shows `rows` as a table, and warns if the response `found` is stale. */
export const resultTable = (response, label, headings, rows, hasMore) => [
  h("div", {}, staleNotice(response)),
  rows.length ? table(label, headings, rows) : mutedText("There are none."),
  hasMore && mutedText("There are more than these."),
];

/** Returns the links below the page at `cursor`. `hrefOf` returns the address for a cursor, or for null. */
export const pageLinks = (cursor, nextCursor, buildHref) =>
  (cursor || nextCursor) &&
  row(
    cursor && h("a", { href: buildHref(null) }, "First page"),
    nextCursor && h("a", { href: buildHref(nextCursor) }, "Next page"),
  );
