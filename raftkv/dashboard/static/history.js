// History panels: a key's versions with their timestamps and users, and the list of deleted keys.

import { showErrors } from "./actions.js";
import { requestJson } from "./api.js";
import { getBytesField } from "./bytes.js";
import { button, card, h, mutedText, row, setChildren, table } from "./dom.js";
import { formatTime } from "./times.js";
import { diffBlock, formatValue, valueBlock } from "./values.js";

const VERSIONS_PER_PAGE = 5;
const DELETED_KEYS_PER_PAGE = 100;
const REMOVAL_MESSAGES = {
  purged: "Earlier versions were purged.",
  thinned: "Earlier versions were removed to save space.",
};

const timestamp = (time) => h("time", { datetime: time, title: time }, formatTime(time));

/**
 * Create a "load more" button that calls `load`, one call at a time, and hides once that resolves to false.
 *
 * The returned `controls` contain the button and an element that shows errors.
 */
function pager(text, load) {
  const errorBox = h("div", { role: "alert" });
  const moreButton = button(text, loadNext);
  async function loadNext() {
    if (moreButton.ariaDisabled) return;
    moreButton.ariaDisabled = "true";
    await showErrors(errorBox, async () => void (moreButton.hidden = !(await load())));
    moreButton.ariaDisabled = null;
  }
  return { controls: [errorBox, row(moreButton)], moreButton, loadNext };
}

/**
 * Return a card that lists a key's versions, newest first.
 *
 * `makeRevertHandler(item)` returns a function that restores that version, or null if it can't be restored.
 */
export function historyPanel(key, makeRevertHandler) {
  const list = h("div");
  // Each version is buffered until its predecessor has loaded, because it is shown as a diff against it.
  const buffered = [];
  let lastPage = null;

  function renderVersion({ revision, time, user, item }, older) {
    const label = !item ? "deleted" : item.version === 1 ? "created" : `version ${item.version}`;
    const before = item?.version === 1 ? "" : older?.item ? getBytesField(older.item, "value") : null;
    const revert = item && makeRevertHandler(item);
    return h(
      "article",
      {},
      h("h3", {}, `Revision ${revision}: ${label}`),
      mutedText(time ? timestamp(time) : "Its time is no longer known.", user && ` by ${user}`),
      item &&
        (before === null
          ? valueBlock(formatValue(getBytesField(item, "value")))
          : diffBlock(before, getBytesField(item, "value"))),
      revert && row(button(`Revert to revision ${revision}`, revert)),
    );
  }

  async function load() {
    const targetCount = list.children.length + VERSIONS_PER_PAGE;
    while (list.children.length < targetCount) {
      if (buffered.length < 2 && lastPage?.cursor !== null) {
        lastPage = await requestJson("/v1/history", {
          key,
          limit: VERSIONS_PER_PAGE + 1,
          cursor: lastPage?.cursor,
        });
        buffered.push(...lastPage.versions);
      } else if (buffered.length) list.append(renderVersion(buffered.shift(), buffered[0]));
      else break;
    }
    if (buffered.length) return true;
    const footer =
      REMOVAL_MESSAGES[lastPage.removed] ??
      (lastPage.since
        ? ["The history begins at ", timestamp(lastPage.since), "."]
        : !list.children.length && "This key has no history.");
    if (footer) list.append(mutedText(footer));
    return false;
  }
  const { controls, loadNext } = pager("Older versions", load);
  loadNext();
  return card("History", list, controls);
}

/**
 * Return a card that lists deleted keys. It loads only on request, because the nodes must scan their disks.
 *
 * `keyLink(key)` returns a link to a key, and `folderLinks(key)` those to the folders that contain it.
 */
export function deletedKeysPanel(prefix, keyLink, folderLinks) {
  const [list, rows] = [h("div", { role: "status" }), []];
  let cursor, since;
  async function load() {
    const page = await requestJson("/v1/history/deleted", { prefix, cursor, limit: DELETED_KEYS_PER_PAGE });
    for (const entry of page.keys) {
      const key = getBytesField(entry, "key");
      const folders = folderLinks(key).map((link) => [" ", link]);
      const name = [keyLink(key), folders.length > 0 && h("div", { class: "quiet" }, "in", folders)];
      rows.push([name, timestamp(entry.time), entry.user]);
    }
    cursor = page.cursor;
    if (!since || page.since > since) since = page.since;
    moreButton.textContent = "More deleted keys";
    setChildren(
      list,
      rows.length
        ? table("Deleted keys", ["Key", "Deleted", "By"], rows)
        : mutedText(cursor ? "None were found so far." : "The history has none here."),
      since && mutedText("Keys that were deleted before ", timestamp(since), " may be missing."),
    );
    return Boolean(cursor);
  }
  const { controls, moreButton } = pager("Show deleted keys", load);
  return card("Deleted keys", list, controls);
}
