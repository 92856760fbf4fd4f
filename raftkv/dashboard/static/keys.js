// The view of the keys: folders, search, and changes as they happen.

import { read, staleness, watch } from "./api.js";
import { bytesOf, fromText, prefixEnd, queryOf, readable } from "./bytes.js";
import {
  button,
  card,
  columns,
  counted,
  field,
  fill,
  form,
  h,
  notice,
  quiet,
  report,
  row,
  scrolling,
  update,
} from "./dom.js";
import { deletedPanel } from "./history.js";
import { keyPanel, newKeyPanel } from "./key.js";
import { cluster, may, permitted } from "./model.js";
import { rollbackPanel } from "./rollback.js";

// Each click shows this many more keys.
const SHOWN = 200;
const SEARCHED = 50_000;

const link = (text, query, more) => h("a", { href: `#keys?${queryOf(query)}`, ...more }, text);

export function keysView(place, signal, { prefix = "", key, search = "" }) {
  const go = (query) => void (location.hash = `keys?${queryOf({ prefix, ...query })}`);
  const [listing, deleted, panel] = [h("div"), h("div"), h("div", { class: "stack" })];
  const mayReadAll = may("read", prefix, prefixEnd(prefix));
  function refresh() {
    list(listing, { prefix, key, search });
    fill(deleted, mayReadAll && deletedPanel(prefix, (key) => link(readable(key), { prefix, key })));
  }
  const folders = prefix.match(/[^/]*\/|[^/]+$/g) ?? [];
  const path = folders.map((name, index) =>
    link(readable(name), { prefix: folders.slice(0, index + 1).join("") }),
  );
  const input = h("input", { name: "text", type: "search", value: readable(search) });
  const finder = form(
    "Search",
    field("Search keys", input),
    ({ text }) => go({ search: fromText(text) }),
    button("Refresh", refresh),
  );
  const mayCreate = permitted("write").length > 0;
  const mayRollBack = mayReadAll && may("write", prefix, prefixEnd(prefix));
  const browser = card(
    "Keys",
    row(link("All keys", {}), path),
    finder,
    listing,
    key && mayCreate && row(link("New key", { prefix }), mayRollBack && link("Roll back this folder", { prefix })),
  );
  const changes = may("watch", prefix, prefixEnd(prefix)) && watchPanel(prefix, signal);
  fill(place, columns(h("div", { class: "stack" }, browser, changes, mayReadAll && deleted), panel));
  refresh();
  if (key) return keyPanel(panel, key, refresh);
  fill(
    panel,
    mayCreate && newKeyPanel(prefix, (key) => go({ key })),
    mayRollBack && rollbackPanel(prefix, refresh),
  );
}

/** Yields pages with the `names` of keys and folders, from the parts of the prefix that the user may read. */
async function* pages(prefix, isFlat) {
  const end = prefixEnd(prefix);
  const parts = permitted("read").map(([from, to]) => ({
    start: from > prefix ? from : prefix,
    end: to < end ? to : end,
  }));
  const ranges = may("read", prefix, end)
    ? [{ prefix, delimiter: isFlat ? null : "/" }]
    : parts.filter((part) => part.start < part.end);
  for (const range of ranges) {
    if (!isFlat && range.start && range.end === prefixEnd(range.start)) {
      yield { folders: [range.start], keys: [] };
      continue;
    }
    let cursor;
    do {
      const page = await read("/v1/kv", { ...range, cursor, keys_only: true, limit: isFlat ? 1000 : SHOWN });
      const folders = (page.prefixes ?? []).map((each) =>
        typeof each === "string" ? fromText(each) : bytesOf(each, "prefix"),
      );
      yield { ...page, folders, keys: page.items.map((each) => bytesOf(each, "key")) };
      cursor = page.cursor;
    } while (cursor);
  }
}

function list(place, { prefix, key: selected, search }) {
  const source = pages(prefix, Boolean(search));
  const [items, state, failure] = [
    h("ul", { class: "list" }),
    h("div", { role: "status" }),
    h("div", { role: "alert" }),
  ];
  const name = (key) => readable(key.slice(prefix.length) || key);
  const wanted = readable(search).toLowerCase();
  let searched = 0;

  async function load() {
    const [maxShown, maxSearched] = [items.children.length + SHOWN, searched + SEARCHED];
    let stale;
    while (items.children.length < maxShown && searched < maxSearched) {
      const { value: page, done } = await source.next();
      if ((more.hidden = done)) break;
      for (const folder of page.folders)
        items.append(h("li", {}, link(h("strong", {}, name(folder)), { prefix: folder })));
      for (const key of page.keys.filter((each) => readable(each).toLowerCase().includes(wanted))) {
        items.append(
          h(
            "li",
            {},
            link(name(key), { prefix, search: search || null, key }, { "aria-current": key === selected }),
          ),
        );
      }
      searched += page.keys.length;
      stale ||= staleness(page);
    }
    const found = search
      ? `${items.children.length} of ${counted(searched, "key")} match.`
      : !items.children.length && "There are no keys here that you may read.";
    fill(state, stale, found && quiet(found));
  }
  const more = button("More", () => report(failure, load), { hidden: "" });
  fill(place, state, scrolling("Keys and folders", items), failure, row(more));
  report(failure, load);
}

function watchPanel(prefix, signal) {
  if (cluster.group && !/^[^{]*\{[^}]+\}/.test(prefix))
    return card(
      "Live changes",
      quiet("A watch is for one shard. Open a folder that has a {tag} in its name."),
    );
  const [log, state] = [h("ol", { class: "timeline" }), h("div", { role: "status" })];
  let watching = null;

  function show(events) {
    update(state, quiet("Watching. The newest change is first."));
    for (const event of events.slice(-SHOWN)) {
      const key = bytesOf(event, "key");
      const value =
        event.event === "put"
          ? [" = ", h("code", {}, event.value?.slice(0, 80) ?? "(binary)")]
          : " was deleted";
      log.prepend(
        h(
          "li",
          { class: event.event === "put" ? "good" : "bad" },
          h("small", {}, `revision ${event.revision} `),
          link(readable(key), { prefix, key }),
          value,
        ),
      );
    }
    while (log.children.length > SHOWN) log.lastChild.remove();
  }
  async function toggle({ target }) {
    if (watching) return watching.abort();
    [watching, target.ariaPressed] = [new AbortController(), "true"];
    await report(state, () =>
      watch(prefix, AbortSignal.any([signal, watching.signal]), show, () =>
        update(state, notice("warn", "Interrupted. The watch will resume where it was.")),
      ),
    );
    [watching, target.ariaPressed] = [null, "false"];
  }
  return card(
    "Live changes",
    button(`Watch ${readable(prefix) || "all keys"}`, toggle, { "aria-pressed": "false" }),
    state,
    scrolling("Changes", log),
  );
}
