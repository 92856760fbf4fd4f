// The Keys view: browsing by folder, search and live changes.

import { form, showErrors } from "./actions.js";
import { read, staleNotice, watch } from "./api.js";
import { buildQuery, displayBytes, encodeUtf8, getBytesField, prefixEnd } from "./bytes.js";
import {
  button,
  card,
  checkbox,
  columns,
  field,
  formatCount,
  formatNumber,
  h,
  hasSelection,
  mutedText,
  notice,
  patchChildren,
  row,
  scrollArea,
  setChildren,
  stack,
} from "./dom.js";
import { deletedKeysPanel } from "./history.js";
import { keyPanel } from "./key.js";
import { followChanges, reloadFailure } from "./live.js";
import { cluster, hasPermission, permittedRanges } from "./model.js";
import { newKeyPanel } from "./new_key.js";
import { rollbackPanel } from "./rollback.js";
import { formatTime } from "./times.js";
import { valuePreview } from "./values.js";

// Keys added per click on "More". Also the maximum number of live changes shown.
const PAGE_SIZE = 200;
const MAX_SCANNED_PER_CLICK = 50_000;
// A listing has whole values or none. After about this many bytes, further pages are fetched without values.
// The node limits the size of a single page.
const MAX_PREVIEW_BYTES_PER_CLICK = 1 << 20;

const link = (text, query, attributes) => h("a", { href: `#keys?${buildQuery(query)}`, ...attributes }, text);

const navigate = (query) => void (location.hash = `keys?${buildQuery(query)}`);
const describeMatches = (rows, searched) =>
  `${formatNumber(rows.length)} of ${formatCount(searched, "key")} match.`;
const mayCreate = () => permittedRanges("write").length > 0;
const mayRollBack = (prefix) =>
  ["read", "write"].every((action) => hasPermission(action, prefix, prefixEnd(prefix)));

// The left column. It outlives the view if the next one shows the same folder, so that opening a key keeps the
// loaded rows, the scroll positions and the watch.
let shownFolder = null;

export function keysView(container, signal, { prefix = "", key, search, values, rollback }) {
  const query = { prefix, search: search || null, values: (search && values) || null };
  const id = JSON.stringify([cluster.user, query]);
  if (shownFolder?.id !== id) shownFolder = { id, scrollPositions: [], ...folderColumn(query) };
  const [folder, panel] = [shownFolder, h("div", { class: "stack" })];
  setChildren(container, columns(folder.element, panel));
  folder.select(key, rollback, key ? keyPanel(panel, signal, key, folder) : null);
  for (const [area, top] of folder.scrollPositions) area.scrollTop = top;
  signal.addEventListener("abort", () => {
    folder.scrollPositions = [...folder.element.querySelectorAll(".scroll")].map((area) => [
      area,
      area.scrollTop,
    ]);
    // By then, the next view is shown.
    queueMicrotask(() => {
      if (folder.element.isConnected) return;
      folder.close();
      if (shownFolder === folder) shownFolder = null;
    });
  });
  if (key) return;
  if (rollback && mayRollBack(prefix)) return setChildren(panel, rollbackPanel(prefix, folder.refresh));
  setChildren(panel, mayCreate() && newKeyPanel(prefix, (key) => navigate({ prefix, key })));
}

/** Return a link to each folder in `path`, from the outermost to the innermost. */
function breadcrumbs(path) {
  const names = path.match(/[^/]*\/|[^/]+$/g) ?? [];
  return names.map((name, index) => link(displayBytes(name), { prefix: names.slice(0, index + 1).join("") }));
}

/** Return a folder's keys, live changes and deleted keys, as {element, select, refresh, showValue, close}. */
function folderColumn(query) {
  const { prefix, search, values } = query;
  const controller = new AbortController();
  const [list, links, deleted] = [keyList(query, controller.signal), row(), h("div")];
  const mayReadAll = hasPermission("read", prefix, prefixEnd(prefix));
  let refreshOpenKey;
  function resetDeletedKeys() {
    const keyLink = (key) => link(displayBytes(key), { ...query, key });
    const folderLinks = (key) => breadcrumbs(key.slice(0, key.lastIndexOf("/") + 1));
    setChildren(deleted, deletedKeysPanel(prefix, keyLink, folderLinks));
  }
  function refresh() {
    resetDeletedKeys();
    return list.refresh();
  }
  function select(key, rollback, refreshKey) {
    refreshOpenKey = refreshKey;
    list.select(key);
    setChildren(
      links,
      (key || rollback) && mayCreate() && link("New key", { prefix }),
      !rollback && mayRollBack(prefix) && link("Undo changes …", { prefix, rollback: true }),
    );
  }
  function submitSearch(fields) {
    const next = { prefix, search: encodeUtf8(fields.text.trim()), values: fields.values };
    // The same query keeps this column.
    if (next.search === (search ?? "") && Boolean(next.search && next.values) === Boolean(values)) refresh();
    navigate(next);
  }
  const searchForm = form(
    "Search",
    [
      field("Search keys", h("input", { name: "text", type: "search", value: displayBytes(search ?? "") })),
      checkbox("Also in text values", "values", Boolean(values)),
    ],
    submitSearch,
    button("Refresh", () => void (refresh(), refreshOpenKey?.())),
  );
  const element = stack(
    card("Keys", row(link("All keys", {}), breadcrumbs(prefix)), searchForm, list.element, links),
    hasPermission("watch", prefix, prefixEnd(prefix)) && watchPanel(prefix, controller.signal),
    mayReadAll && deleted,
  );
  resetDeletedKeys();
  return { element, select, refresh, showValue: list.showValue, close: () => controller.abort() };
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

/** Return `text` in lower case, and also without JSON's escapes: Python stores "ü" as "\u00fc". */
function listSpellings(text) {
  const unescaped = text.replace(/\\(?:u[0-9a-fA-F]{4}|["\\/])/g, (escape) => JSON.parse(`"${escape}"`));
  return [...new Set([text, unescaped])].map((spelling) => spelling.toLowerCase());
}

/**
 * Return a function that lists more keys with each call. It resolves to {rows, notes, hasMore, revision, stale}.
 *
 * A search in values calls `goesOn(rows, searchedCount)` before each request.
 */
function makeKeyLister(query, goesOn) {
  const { prefix, search, values } = query;
  const startedAt = Date.now();
  let previewBytes = 0;
  let isPreviewMissing = false;
  let searched = 0;
  let revision, stale;
  const rows = [];
  const wantsValues = () => values || previewBytes < MAX_PREVIEW_BYTES_PER_CLICK;
  const pages = fetchKeyPages(prefix, Boolean(search), wantsValues);
  const relativeName = (key) => displayBytes(key.slice(prefix.length) || key);
  const searchTexts = listSpellings(displayBytes(search ?? ""));
  const matches = (text) =>
    text !== undefined &&
    listSpellings(text).some((spelling) => searchTexts.some((part) => spelling.includes(part)));

  return async () => {
    const [maxShown, maxSearched] = [rows.length + PAGE_SIZE, searched + MAX_SCANNED_PER_CLICK];
    let hasMore = true;
    previewBytes = 0;
    while (rows.length < maxShown && (values ? goesOn(rows, searched) : searched < maxSearched)) {
      const { value: page, done } = await pages.next();
      hasMore = !done;
      if (done) break;
      for (const folder of page.folders)
        rows.push([folder, link(h("strong", {}, relativeName(folder)), { prefix: folder })]);
      for (const item of page.items) {
        const key = getBytesField(item, "key");
        const value = item.value ?? item.value_base64;
        previewBytes += key.length + (value?.length ?? 0);
        if (!matches(displayBytes(key)) && !(values && matches(item.value))) continue;
        isPreviewMissing ||= value === undefined;
        const keyLink = link(relativeName(key), { ...query, key });
        rows.push([key, keyLink, value !== undefined && valuePreview(item)]);
      }
      searched += page.items.length;
      revision ??= page.revision;
      stale ||= page.stale;
    }
    const summary = search
      ? describeMatches(rows, searched)
      : !rows.length && "There are no keys here that you may read.";
    const notes = [
      summary && mutedText(summary, search && hasMore && " More searches the rest."),
      values && mutedText(`The values are from ${formatTime(startedAt)}. Refresh searches them again.`),
      isPreviewMissing && mutedText("There is too much data to preview every value. Open a key to see it."),
    ];
    return { rows, notes, hasMore, revision, stale };
  };
}

/** Return a list of keys that follows changes until `signal` aborts, as {element, select, refresh, showValue}. */
function keyList(query, signal) {
  const [items, markBox, notesBox] = [
    h("ul", { class: "list" }),
    h("div", { role: "status" }),
    h("div", { role: "status" }),
  ];
  // Continues the list that is shown. Null if the list must be loaded from its start.
  let listMore = null;
  let pageCount = 1;
  let shownRevision, selectedKey;
  let shownRows = [];
  let isStopped = false;
  let loading = Promise.resolve();

  function select(key) {
    selectedKey = key;
    for (const item of items.children)
      item.firstChild.ariaCurrent = item.dataset.subject === key ? "true" : null;
  }

  function drawRows(rows) {
    shownRows = rows;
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
    select(selectedKey);
    // A new key shifts the rows after it.
    [...items.querySelectorAll("a")].find(({ href }) => href === focusedLink)?.focus({ preventScroll: true });
  }

  /** Show a value that the user has just saved, without repeating a long search. */
  function showValue(key, item) {
    const row = shownRows.find(([name, cell]) => name === key && !cell.querySelector("strong"));
    if (!row || !item.mod_revision) return;
    row[2] = valuePreview(item);
    drawRows(shownRows);
  }

  /** Show the progress of a search in values, and return whether it should go on. */
  function showProgress(rows, searched) {
    drawRows(rows);
    patchChildren(notesBox, mutedText(`Searching … So far, ${describeMatches(rows, searched)}`));
    [moreButton.hidden, stopButton.hidden] = [true, false];
    return !isStopped && !signal.aborted;
  }

  /** Once earlier loads are done, add a page to the list, or reload as many pages as it has. */
  function load({ addsPage = false } = {}) {
    return (loading = loading.then(async () => {
      const count = addsPage ? pageCount + 1 : pageCount;
      const [lister, loadedCount] =
        addsPage && listMore ? [listMore, pageCount] : [makeKeyLister(query, showProgress), 0];
      isStopped = false;
      try {
        let listing;
        for (let page = loadedCount; page < count; page++) listing = await lister();
        [listMore, pageCount] = [lister, count];
        shownRevision = listing.revision;
        drawRows(listing.rows);
        patchChildren(notesBox, listing.notes);
        moreButton.hidden = !listing.hasMore;
        patchChildren(markBox, staleNotice(listing));
      } catch (error) {
        listMore = null;
        patchChildren(markBox, reloadFailure(error, items.hasChildNodes()));
        if (query.values) patchChildren(notesBox);
      }
      stopButton.hidden = true;
    }));
  }

  async function follow(revision) {
    await loading;
    // Reading all values again is too costly to do unasked.
    if (query.values && (!markBox.hasChildNodes() || cluster.spareVoters < 0)) return;
    if (revision <= shownRevision) return;
    if (hasSelection(items) && cluster.spareVoters >= 0 && !markBox.hasChildNodes()) return false;
    await load();
  }

  const moreButton = button("More", () => load({ addsPage: true }), { hidden: "" });
  const stopButton = button("Stop", () => (isStopped = true), { hidden: "" });
  load();
  followChanges(signal, follow, () => markBox.hasChildNodes());
  const element = h(
    "div",
    {},
    markBox,
    notesBox,
    stopButton,
    scrollArea("Keys and folders", items),
    row(moreButton),
  );
  return { element, select, refresh: load, showValue };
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
    await showErrors(statusBox, () =>
      watch(prefix, AbortSignal.any([signal, watchController.signal]), renderEvents, () =>
        patchChildren(statusBox, notice("warn", "Interrupted. The watch will resume where it was.")),
      ),
    );
    [watchController, target.ariaPressed] = [null, "false"];
  }
  return card(
    "Live changes",
    button(`Watch ${displayBytes(prefix) || "all keys"}`, (event) => void toggle(event), {
      "aria-pressed": "false",
    }),
    statusBox,
    scrollArea("Changes", log),
  );
}
