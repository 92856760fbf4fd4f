// Cards that read their content from the cluster every second.

import { staleness } from "./api.js";
import { card, h, notice, quiet, repeat, row, table, update } from "./dom.js";

/** Returns a card that shows `fixed`, and then what `load` resolves to, until `signal` aborts. */
export function liveCard(title, signal, load, ...fixed) {
  const [failure, content] = [h("div"), h("div", { class: "records" })];
  repeat(1000, signal, async () => {
    try {
      update(content, await load());
      update(failure);
    } catch (error) {
      update(failure, notice("bad", error.message, content.hasChildNodes() && " What follows is stale."));
    }
  });
  return card(title, failure, fixed, content);
}

/** Shows `rows` as a table, and warns if the response `found` is stale. */
export const listed = (found, label, heads, rows, hasMore) => [
  h("div", {}, staleness(found)),
  rows.length ? table(label, heads, rows) : quiet("There are none."),
  hasMore && quiet("There are more than these."),
];

/** Returns the links below the page at `cursor`. `hrefOf` returns the address for a cursor, or for null. */
export const pageLinks = (cursor, next, hrefOf) =>
  (cursor || next) &&
  row(
    cursor && h("a", { href: hrefOf(null) }, "First page"),
    next && h("a", { href: hrefOf(next) }, "Next page"),
  );
