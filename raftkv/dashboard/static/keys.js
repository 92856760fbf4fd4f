// The Keys view: browsing by folder, search and live changes.

import { read, staleNotice, watch } from "./api.js";
import { buildQuery, displayBytes, encodeUtf8, getBytesField, prefixEnd } from "./bytes.js";
import {
  button,
  card,
  columns,
  field,
  form,
  formatCount,
  h,
  mutedText,
  notice,
  patchChildren,
  row,
  runAndReport,
  scrollArea,
  setChildren,
} from "./dom.js";
import { deletedKeysPanel } from "./history.js";
import { keyPanel, newKeyPanel } from "./key.js";
import { cluster, hasPermission, permittedRanges } from "./model.js";
import { rollbackPanel } from "./rollback.js";

// Keys added per click on "More". Also the maximum number of live changes shown.
const PAGE_SIZE = 200;
const MAX_SCANNED_PER_CLICK = 50_000;

const link = (text, query, attributes) => h("a", { href: `#keys?${buildQuery(query)}`, ...attributes }, text);

export function keysView(container, signal, { prefix = "", key, search = "" }) {
  const navigate = (query) => void (location.hash = `keys?${buildQuery({ prefix, ...query })}`);
  const [listing, deleted, panel] = [h("div"), h("div"), h("div", { class: "stack" })];
  const mayReadAll = hasPermission("read", prefix, prefixEnd(prefix));
  function refresh() {
    renderKeyList(listing, { prefix, key, search });
    setChildren(
      deleted,
      mayReadAll && deletedKeysPanel(prefix, (key) => link(displayBytes(key), { prefix, key })),
    );
  }
  const folders = prefix.match(/[^/]*\/|[^/]+$/g) ?? [];
  const breadcrumbs = folders.map((name, index) =>
    link(displayBytes(name), { prefix: folders.slice(0, index + 1).join("") }),
  );
  const input = h("input", { name: "text", type: "search", value: displayBytes(search) });
  const searchForm = form(
    "Search",
    field("Search keys", input),
    ({ text }) => navigate({ search: encodeUtf8(text) }),
    button("Refresh", refresh),
  );
  const mayCreate = permittedRanges("write").length > 0;
  const mayRollBack = mayReadAll && hasPermission("write", prefix, prefixEnd(prefix));
  const browser = card(
    "Keys",
    row(link("All keys", {}), breadcrumbs),
    searchForm,
    listing,
    key &&
      mayCreate &&
      row(link("New key", { prefix }), mayRollBack && link("Roll back this folder", { prefix })),
  );
  const changes = hasPermission("watch", prefix, prefixEnd(prefix)) && watchPanel(prefix, signal);
  setChildren(
    container,
    columns(h("div", { class: "stack" }, browser, changes, mayReadAll && deleted), panel),
  );
  refresh();
  if (key) return keyPanel(panel, key, refresh);
  setChildren(
    panel,
    mayCreate && newKeyPanel(prefix, (key) => navigate({ key })),
    mayRollBack && rollbackPanel(prefix, refresh),
  );
}

/** Yield pages of {folders, keys} from the ranges under `prefix` that the user may read. */
async function* fetchKeyPages(prefix, isFlat) {
  const end = prefixEnd(prefix);
  const readableRanges = permittedRanges("read").map(([from, to]) => ({
    start: from > prefix ? from : prefix,
    end: to < end ? to : end,
  }));
  const ranges = hasPermission("read", prefix, end)
    ? [{ prefix, delimiter: isFlat ? null : "/" }]
    : readableRanges.filter((range) => range.start < range.end);
  for (const range of ranges) {
    if (!isFlat && range.start && range.end === prefixEnd(range.start)) {
      yield { folders: [range.start], keys: [] };
      continue;
    }
    let cursor;
    do {
      const page = await read("/v1/kv", {
        ...range,
        cursor,
        keys_only: true,
        limit: isFlat ? 1000 : PAGE_SIZE,
      });
      const folders = (page.prefixes ?? []).map((entry) =>
        typeof entry === "string" ? encodeUtf8(entry) : getBytesField(entry, "prefix"),
      );
      yield { ...page, folders, keys: page.items.map((item) => getBytesField(item, "key")) };
      cursor = page.cursor;
    } while (cursor);
  }
}

function renderKeyList(container, { prefix, key: selected, search }) {
  const pages = fetchKeyPages(prefix, Boolean(search));
  const [items, statusBox, errorBox] = [
    h("ul", { class: "list" }),
    h("div", { role: "status" }),
    h("div", { role: "alert" }),
  ];
  const relativeName = (key) => displayBytes(key.slice(prefix.length) || key);
  const searchText = displayBytes(search).toLowerCase();
  let searched = 0;

  async function load() {
    const [maxShown, maxSearched] = [items.children.length + PAGE_SIZE, searched + MAX_SCANNED_PER_CLICK];
    let stale;
    while (items.children.length < maxShown && searched < maxSearched) {
      const { value: page, done } = await pages.next();
      if ((moreButton.hidden = done)) break;
      for (const folder of page.folders)
        items.append(h("li", {}, link(h("strong", {}, relativeName(folder)), { prefix: folder })));
      for (const key of page.keys.filter((candidate) =>
        displayBytes(candidate).toLowerCase().includes(searchText),
      )) {
        items.append(
          h(
            "li",
            {},
            link(
              relativeName(key),
              { prefix, search: search || null, key },
              { "aria-current": key === selected },
            ),
          ),
        );
      }
      searched += page.keys.length;
      stale ||= staleNotice(page);
    }
    const summary = search
      ? `${items.children.length} of ${formatCount(searched, "key")} match.`
      : !items.children.length && "There are no keys here that you may read.";
    setChildren(statusBox, stale, summary && mutedText(summary));
  }
  const moreButton = button("More", () => runAndReport(errorBox, load), { hidden: "" });
  setChildren(container, statusBox, scrollArea("Keys and folders", items), errorBox, row(moreButton));
  runAndReport(errorBox, load);
}

function watchPanel(prefix, signal) {
  if (cluster.group && !/^[^{]*\{[^}]+\}/.test(prefix))
    return card(
      "Live changes",
      mutedText("A watch is for one shard. Open a folder that has a {tag} in its name."),
    );
  const [log, statusBox] = [h("ol", { class: "timeline" }), h("div", { role: "status" })];
  let watchController = null;

  function renderEvents(events) {
    patchChildren(statusBox, mutedText("Watching. The newest change is first."));
    for (const event of events.slice(-PAGE_SIZE)) {
      const key = getBytesField(event, "key");
      const value =
        event.event === "put"
          ? [" = ", h("code", {}, event.value?.slice(0, 80) ?? "(binary)")]
          : " was deleted";
      log.prepend(
        h(
          "li",
          { class: event.event === "put" ? "good" : "bad" },
          h("small", {}, `revision ${event.revision} `),
          link(displayBytes(key), { prefix, key }),
          value,
        ),
      );
    }
    while (log.children.length > PAGE_SIZE) log.lastChild.remove();
  }
  async function toggle({ target }) {
    if (watchController) return watchController.abort();
    [watchController, target.ariaPressed] = [new AbortController(), "true"];
    await runAndReport(statusBox, () =>
      watch(prefix, AbortSignal.any([signal, watchController.signal]), renderEvents, () =>
        patchChildren(statusBox, notice("warn", "Interrupted. The watch will resume where it was.")),
      ),
    );
    [watchController, target.ariaPressed] = [null, "false"];
  }
  return card(
    "Live changes",
    button(`Watch ${displayBytes(prefix) || "all keys"}`, toggle, { "aria-pressed": "false" }),
    statusBox,
    scrollArea("Changes", log),
  );
}
