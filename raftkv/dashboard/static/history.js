// The views of the history: the versions of a key with their times and users, and the keys that were deleted.

import { request } from "./api.js";
import { bytesOf } from "./bytes.js";
import { button, card, fill, h, quiet, report, row, table } from "./dom.js";
import { parse } from "./http.js";
import { difference, formatted, valueBlock } from "./values.js";

// Each click shows this many more versions.
const VERSIONS = 5;
const DELETED_KEYS = 100;
const REMOVED = {
  purged: "Earlier versions were purged.",
  thinned: "Earlier versions were removed to save space.",
};

const page = async (path, query) => parse(await (await request(path, query)).text());
const when = (time) => h("time", { datetime: time, title: time }, new Date(time).toLocaleString());

/**
 * Returns a button that calls `load`, one call at a time, until that resolves to false. Also returns the
 * element in which it reports failures.
 */
function pager(text, load) {
  const failure = h("div", { role: "alert" });
  const more = button(text, next);
  async function next() {
    if (more.ariaDisabled) return;
    more.ariaDisabled = "true";
    await report(failure, async () => void (more.hidden = !(await load())));
    more.ariaDisabled = null;
  }
  return { controls: [failure, row(more)], more, next };
}

/**
 * Shows the versions of a key. `revertOf(item)` returns a function that makes this version the current
 * version, or nothing if that isn't possible.
 */
export function historyPanel(key, revertOf) {
  const list = h("div");
  // A version waits for the next older version, because the difference between the two is shown.
  const waiting = [];
  let last = null;

  function show({ revision, time, user, item }, older) {
    const what = !item ? "deleted" : item.version === 1 ? "created" : `version ${item.version}`;
    const before = item?.version === 1 ? "" : older?.item ? bytesOf(older.item, "value") : null;
    const revert = item && revertOf(item);
    return h(
      "article",
      {},
      h("h3", {}, `Revision ${revision}: ${what}`),
      quiet(time ? when(time) : "Its time is no longer known.", user && ` by ${user}`),
      item &&
        (before === null
          ? valueBlock(formatted(bytesOf(item, "value")))
          : difference(before, bytesOf(item, "value"))),
      revert && row(button(`Revert to revision ${revision}`, revert)),
    );
  }

  async function load() {
    const wanted = list.children.length + VERSIONS;
    while (list.children.length < wanted) {
      if (waiting.length < 2 && last?.cursor !== null) {
        last = await page("/v1/history", { key, limit: VERSIONS + 1, cursor: last?.cursor });
        waiting.push(...last.versions);
      } else if (waiting.length) list.append(show(waiting.shift(), waiting[0]));
      else break;
    }
    if (waiting.length) return true;
    const end =
      REMOVED[last.removed] ??
      (last.since
        ? ["The history begins at ", when(last.since), "."]
        : !list.children.length && "This key has no history.");
    if (end) list.append(quiet(end));
    return false;
  }
  const { controls, next } = pager("Older versions", load);
  next();
  return card("History", list, controls);
}

/** Lists deleted keys, but only on request, because the nodes search their disks for them. */
export function deletedPanel(prefix, link) {
  const [list, rows] = [h("div", { role: "status" }), []];
  let cursor, since;
  async function load() {
    const found = await page("/v1/history/deleted", { prefix, cursor, limit: DELETED_KEYS });
    for (const each of found.keys) rows.push([link(bytesOf(each, "key")), when(each.time), each.user]);
    cursor = found.cursor;
    if (!since || found.since > since) since = found.since;
    more.textContent = "More deleted keys";
    fill(
      list,
      rows.length
        ? table("Deleted keys", ["Key", "Deleted", "By"], rows)
        : quiet(cursor ? "None were found so far." : "The history has none here."),
      since && quiet("Keys that were deleted before ", when(since), " may be missing."),
    );
    return Boolean(cursor);
  }
  const { controls, more } = pager("Show deleted keys", load);
  return card("Deleted keys", list, controls);
}
