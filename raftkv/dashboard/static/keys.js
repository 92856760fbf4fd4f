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
  hasSelection,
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
import { followChanges } from "./live.js";
import { cluster, hasPermission, permittedRanges } from "./model.js";
import { rollbackPanel } from "./rollback.js";
import { valuePreview } from "./values.js";

// Keys added per click on "More". Also the maximum number of live changes shown.
const PAGE_SIZE = 200;
const MAX_SCANNED_PER_CLICK = 50_000;
// A listing has whole values or none. After about this many bytes, further pages are fetched without values.
// The node limits the size of a single page.
const MAX_PREVIEW_BYTES_PER_CLICK = 1 << 20;

const link = (text, query, attributes) => h("a", { href: `#keys?${buildQuery(query)}`, ...attributes }, text);

export function keysView(container, signal, { prefix = "", key, search = "", rollback }) {
  const navigate = (query) => void (location.hash = `keys?${buildQuery({ prefix, ...query })}`);
  const [listing, deleted, panel] = [h("div"), h("div"), h("div", { class: "stack" })];
  const mayReadAll = hasPermission("read", prefix, prefixEnd(prefix));
  let reloadList;
  function refresh() {
    reloadList = renderKeyList(listing, { prefix, key, search });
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
    row(
      (key || rollback) && mayCreate && link("New key", { prefix }),
      !rollback && mayRollBack && link("Undo changes …", { prefix, rollback: true }),
    ),
  );
  const changes = hasPermission("watch", prefix, prefixEnd(prefix)) && watchPanel(prefix, signal);
  setChildren(
    container,
    columns(h("div", { class: "stack" }, browser, changes, mayReadAll && deleted), panel),
  );
  refresh();
  followChanges(signal, (revision) => reloadList(revision));
  if (key) return keyPanel(panel, signal, key, refresh);
  if (rollback && mayRollBack) return setChildren(panel, rollbackPanel(prefix, refresh));
  setChildren(panel, mayCreate && newKeyPanel(prefix, (key) => navigate({ key })));
}

/**
 * Yield pages of {folders, items} from the ranges under `prefix` that the user may read.
 *
 * `wantsValues()` is called before each request.
 */
async function* fetchKeyPages(prefix, isFlat, wantsValues) {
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
      yield { folders: [range.start], items: [] };
      continue;
    }
    let cursor;
    do {
      const page = await read("/v1/kv", {
        ...range,
        cursor,
        keys_only: !wantsValues(),
        limit: isFlat ? 1000 : PAGE_SIZE,
      });
      const folders = (page.prefixes ?? []).map((entry) =>
        typeof entry === "string" ? encodeUtf8(entry) : getBytesField(entry, "prefix"),
      );
      yield { ...page, folders };
      cursor = page.cursor;
    } while (cursor);
  }
}

/** Return a function that lists more keys with each call. It resolves to {rows, status, hasMore, revision}. */
function makeKeyLister({ prefix, key: selected, search }) {
  let previewBytes = 0;
  let isPreviewMissing = false;
  let searched = 0;
  let revision;
  const rows = [];
  const pages = fetchKeyPages(prefix, Boolean(search), () => previewBytes < MAX_PREVIEW_BYTES_PER_CLICK);
  const relativeName = (key) => displayBytes(key.slice(prefix.length) || key);
  const searchText = displayBytes(search).toLowerCase();

  return async () => {
    const [maxShown, maxSearched] = [rows.length + PAGE_SIZE, searched + MAX_SCANNED_PER_CLICK];
    let stale;
    let hasMore = true;
    previewBytes = 0;
    while (rows.length < maxShown && searched < maxSearched) {
      const { value: page, done } = await pages.next();
      hasMore = !done;
      if (done) break;
      for (const folder of page.folders)
        rows.push([folder, link(h("strong", {}, relativeName(folder)), { prefix: folder })]);
      for (const item of page.items) {
        const key = getBytesField(item, "key");
        const value = item.value ?? item.value_base64;
        previewBytes += key.length + (value?.length ?? 0);
        if (!displayBytes(key).toLowerCase().includes(searchText)) continue;
        isPreviewMissing ||= value === undefined;
        const query = { prefix, search: search || null, key };
        const keyLink = link(relativeName(key), query, { "aria-current": key === selected });
        rows.push([key, keyLink, value !== undefined && valuePreview(item)]);
      }
      searched += page.items.length;
      revision ??= page.stale ? 0 : page.revision;
      stale ||= staleNotice(page);
    }
    const summary = search
      ? `${rows.length} of ${formatCount(searched, "key")} match.`
      : !rows.length && "There are no keys here that you may read.";
    const status = [
      stale,
      summary && mutedText(summary),
      isPreviewMissing && mutedText("There is too much data to preview every value. Open a key to see it."),
    ];
    return { rows, status, hasMore, revision };
  };
}

/** Show the list of keys, and return a function that reloads as much of it as is shown. */
function renderKeyList(container, query) {
  const [items, statusBox, errorBox] = [
    h("ul", { class: "list" }),
    h("div", { role: "status" }),
    h("div", { role: "alert" }),
  ];
  let listMore = makeKeyLister(query);
  let clickCount = 0;
  let shownRevision = 0;
  let loading;

  function draw({ rows, status, hasMore, revision }) {
    shownRevision = revision;
    const focusedLink = items.contains(document.activeElement) && document.activeElement.href;
    patchChildren(
      items,
      rows.map(([name, ...cells]) =>
        h(
          "li",
          { "data-subject": name },
          cells.map((cell) => cell && cell.cloneNode(true)),
        ),
      ),
    );
    // A new key shifts the rows after it.
    [...items.querySelectorAll("a")].find(({ href }) => href === focusedLink)?.focus({ preventScroll: true });
    patchChildren(statusBox, status);
    moreButton.hidden = !hasMore;
  }
  function loadMore() {
    clickCount++;
    loading = runAndReport(errorBox, async () => draw(await listMore()));
  }
  const moreButton = button("More", loadMore, { hidden: "" });
  setChildren(container, statusBox, scrollArea("Keys and folders", items), errorBox, row(moreButton));
  loadMore();

  return async (revision) => {
    await loading;
    if (revision <= shownRevision) return;
    if (hasSelection(items)) return false;
    const count = clickCount;
    const relist = makeKeyLister(query);
    let listing;
    for (let click = 0; click < count; click++) listing = await relist();
    if (count !== clickCount) return false;
    listMore = relist;
    draw(listing);
    setChildren(errorBox);
  };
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
      const value = event.event === "put" ? [" = ", valuePreview(event)] : " was deleted";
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
