// The panel for a single key: its value, its expiry and its history. Writes use compare-and-swap, so they
// never overwrite a change that the user hasn't seen, unless the user confirms that for a counter.

import { formDialog, runAndReport } from "./actions.js";
import { read, staleNotice, write, writeTransaction } from "./api.js";
import { displayBytes, getBytesField, percentEncode, toUint8Array } from "./bytes.js";
import { addToCounter, changeCounter, isInteger } from "./counters.js";
import {
  badge,
  button,
  card,
  confirmDialog,
  download,
  field,
  formatCount,
  h,
  hasSelection,
  mutedText,
  notice,
  patchChildren,
  pollWhileVisible,
  row,
  setChildren,
} from "./dom.js";
import { keepDraft } from "./drafts.js";
import { EXPIRY_TOLERANCE_MS, keyEditor } from "./editor.js";
import { historyPanel } from "./history.js";
import { followChanges, reloadFailure } from "./live.js";
import { hasPermission } from "./model.js";
import { keyPath, loadKey, saveKey } from "./saving.js";
import { formatExpiry } from "./times.js";
import { formatValue, valueBlock } from "./values.js";

const LEASE_BYTES_PER_MS = 10;
const DELETED = "Deleted.";

const isStale = (item) => Boolean(item.stale || item.isStale);

/** Return when a lease expires, unless the user may not read it, and when to ask again. */
async function loadExpiry(lease) {
  try {
    const response = await read(`/v1/leases/${percentEncode(lease)}`);
    // The response lists all keys of the lease.
    const pauseMs = JSON.stringify(response).length / LEASE_BYTES_PER_MS;
    return {
      lease,
      ttlMs: response.ttl_ms,
      expiresAt: Date.now() + response.remaining_ms,
      refetchAt: Date.now() + pauseMs,
    };
  } catch (error) {
    return { lease, refetchAt: error.status === 403 ? Infinity : 0 };
  }
}

/**
 * Show the panel, and return a function that refreshes it.
 *
 * `folder.refresh()` is called if the key may have come or gone, and `folder.showValue(key, item)` after a save.
 */
export function keyPanel(container, signal, key, folder) {
  const [content, historyBox, result] = [h("div", { tabindex: -1 }), h("div"), h("div", { role: "status" })];
  const drafts = keepDraft(
    "edits by key",
    () => new Map(),
    (drafts) => drafts.size > 0,
  );
  const [markBox, expiryBox] = [h("div", { role: "status" }), h("div")];
  // Null until the key has loaded, and while it is being edited.
  let shownItem = null;
  // The key as it was last read, also during an edit.
  let latestItem = {};
  let openEditor = null;
  // The version up to which the history is shown.
  let historyItem = null;
  // The last answer about the key's lease: {lease, ttlMs, expiresAt, refetchAt}.
  let expiry = {};

  function markIfStale(item) {
    patchChildren(
      markBox,
      item.isStale
        ? notice("warn", "Stale: this node's copy lacks the key, but it may exist.")
        : staleNotice(item),
    );
  }

  /** Read the key, and mark it if that fails or is stale. Resolve to null after a failure. */
  async function loadAndMark() {
    try {
      latestItem = await loadKey(key);
      markIfStale(latestItem);
      return latestItem;
    } catch (error) {
      patchChildren(markBox, reloadFailure(error, content.hasChildNodes()));
      return null;
    }
  }

  /** Show another client's change, except in an open editor, or while the user is asked to confirm something. */
  async function followKey({ isRequested = false } = {}) {
    const previous = shownItem;
    const item = await loadAndMark();
    if (!item) return;
    if (document.querySelector("dialog") || shownItem !== previous) return false;
    const isOutdated = (shown) =>
      !shown || shown.mod_revision !== item.mod_revision || isStale(shown) !== isStale(item);
    if (!openEditor && isOutdated(previous)) renderValue(item);
    if (item.mod_revision && !isStale(item) && result.textContent === DELETED)
      setChildren(result, notice("warn", "This key was created again after you deleted it."));
    // A history that is shown is worth keeping during an outage.
    if (!isOutdated(historyItem) || (historyItem && isStale(item))) return;
    const isInUse = historyBox.matches(":hover, :focus-within") || hasSelection(historyBox);
    if (isInUse && !isRequested && historyItem && !isStale(historyItem)) return false;
    renderHistory(item);
  }

  /** Show the remaining time. A touch makes no revision, so only the lease tells of it. */
  async function showExpiry() {
    const { lease, ttl_ms } = latestItem;
    if (lease && (lease !== expiry.lease || Date.now() >= expiry.refetchAt)) {
      const latest = await loadExpiry(lease);
      if (lease !== latestItem.lease) return;
      // Latency mustn't make the clock time flicker.
      if (Math.abs(latest.expiresAt - expiry.expiresAt) < EXPIRY_TOLERANCE_MS)
        latest.expiresAt = expiry.expiresAt;
      expiry = latest;
    }
    const isKnown = lease && expiry.expiresAt;
    if (isKnown) {
      const lifetime = { expiresAt: expiry.expiresAt, ttl_ms: ttl_ms && expiry.ttlMs };
      for (const each of [latestItem, shownItem]) if (each?.lease === lease) Object.assign(each, lifetime);
    }
    openEditor?.showLifetime(latestItem, isKnown && expiry.ttlMs);
    patchChildren(
      expiryBox,
      isKnown &&
        mutedText(
          `Expires ${formatExpiry(expiry.expiresAt)}, unless its ${ttl_ms ? "TTL" : "lease"} is renewed.`,
          openEditor && ttl_ms && " Saving restarts the TTL only if you type one.",
        ),
    );
  }

  /** Close the editor, and show the key's current state. */
  async function reload() {
    drafts.delete(key);
    openEditor = null;
    setChildren(result);
    if (content.querySelector("form")) setChildren(content);
    const item = await loadAndMark();
    if (item && !openEditor) renderItem(item);
  }

  function renderItem(item) {
    renderHistory(item);
    renderValue(item);
    if (item.mod_revision) content.focus();
  }

  /** Show the result of a write, but keep what the user has typed while it was in progress. */
  const renderUnlessEdited = (item) => (drafts.has(key) ? renderHistory : renderItem)(item);

  function renderHistory(item) {
    historyItem = item;
    setChildren(
      historyBox,
      isStale(item)
        ? card("History", mutedText("The history needs a quorum."))
        : historyPanel(key, (oldItem) => makeRevertHandler(item, oldItem)),
    );
  }

  function renderValue(item) {
    [shownItem, latestItem, openEditor] = [item, item, null];
    if (!item.mod_revision)
      return setChildren(content, !item.isStale && mutedText("This key doesn't exist."));
    const value = formatValue(item.bytes);
    const metadata = [
      formatCount(item.bytes.length, "byte"),
      `revision ${item.mod_revision}`,
      `version ${item.version}`,
      item.content_type,
      item.lease && `lease ${item.lease}`,
    ];
    const editButtons = hasPermission("write", key) && [
      button("Edit", () => edit(item), { class: "main" }),
      isInteger(item.bytes) && button("Add …", () => runAndReport(result, add), { "data-subject": "add" }),
      item.ttl_ms > 0 && button("Renew", () => runAndReport(result, renew), { "data-subject": "renew" }),
      button("Delete", () => runAndReport(result, () => remove(item))),
    ];
    const downloadButton = button("Download", () =>
      download(new Blob([toUint8Array(item.bytes)], { type: "application/octet-stream" }), displayBytes(key)),
    );
    // Patching keeps the focus on a button, and the value's scroll position.
    if (content.querySelector("form")) setChildren(content);
    patchChildren(
      content,
      mutedText(badge("", value.kind), " ", metadata.filter(Boolean).join(" · ")),
      valueBlock(value),
      row(editButtons, downloadButton),
    );
  }

  /** Open the editor. `typed` is a draft's fields. */
  function edit(baseItem, typed) {
    shownItem = null;
    openEditor = keyEditor(key, baseItem, typed, {
      drafts,
      result,
      async readSaved() {
        const item = await loadAndMark();
        if (item) folder.showValue(key, item);
        return item;
      },
      close(item) {
        openEditor = null;
        item ? renderItem(item) : setChildren(content);
      },
      cancel: reload,
    });
    setChildren(result);
    setChildren(content, openEditor.elements);
    openEditor.focus();
  }

  /** Return a handler that restores `oldItem`, or null if it can't (for example, if the key has a lease). */
  function makeRevertHandler(baseItem, oldItem) {
    const hasLease = baseItem.lease || oldItem.lease;
    if (hasLease || oldItem.mod_revision === baseItem.mod_revision || !hasPermission("write", key))
      return null;
    return async () => {
      const question = `Revert ${displayBytes(key)} to revision ${oldItem.mod_revision}?`;
      const consequences = [
        "That revision's value is saved as a new version, unless the key has changed since you opened it.",
        drafts.has(key) && h("strong", {}, " Your unsaved edit is discarded."),
      ];
      if (!(await confirmDialog(question, consequences))) return;
      const discardedDraft = drafts.get(key);
      await runAndReport(result, async () => {
        try {
          const item = { mod_revision: baseItem.mod_revision, content_type: oldItem.content_type };
          const { revision } = await saveKey(key, item, toUint8Array(getBytesField(oldItem, "value")));
          if (drafts.get(key) === discardedDraft) drafts.delete(key);
          renderUnlessEdited(await loadKey(key));
          folder.refresh();
          return `Reverted, as revision ${revision}.`;
        } catch (error) {
          if (error.code !== "condition_failed") throw error;
          throw await explainRefusal("Not reverted");
        }
      });
      result.scrollIntoView({ block: "nearest" });
    };
  }

  async function add() {
    const message = await formDialog(
      `Add to ${displayBytes(key)}?`,
      h("p", {}, "The amount is added to whatever integer the key has by then. Its expiry stays."),
      "Confirm",
      field("Amount (negative: subtract)", h("input", { name: "amount", required: "", autocomplete: "off" })),
      async ({ amount }) => `Added ${amount.trim()}, as revision ${await addToCounter(key, amount.trim())}.`,
    );
    const item = message && (await loadAndMark());
    if (item) {
      renderUnlessEdited(item);
      folder.showValue(key, item);
    }
    return message;
  }

  async function renew() {
    const key_base64 = btoa(key);
    const { succeeded } = await writeTransaction({
      if: [{ key_base64, target: "exists", value: true }],
      then: [{ touch: { key_base64 } }],
    });
    if (!succeeded) throw new Error("Not renewed: this key has expired or was deleted meanwhile.");
    await showExpiry();
    return "Renewed. Its TTL has started again.";
  }

  async function remove({ bytes, mod_revision }) {
    const condition = isInteger(bytes)
      ? "whatever integer it has by then"
      : "unless someone else changes it first";
    if (!(await confirmDialog(`Delete ${displayBytes(key)}?`, `It is deleted on all nodes, ${condition}.`)))
      return;
    try {
      if (isInteger(bytes)) await changeCounter(key, "delete");
      else await write("DELETE", keyPath(key), { if_revision: mod_revision });
    } catch (error) {
      if (!["condition_failed", "key_not_found"].includes(error.code)) throw error;
      throw await explainRefusal("Not deleted");
    }
    latestItem = { mod_revision: 0 };
    renderUnlessEdited(latestItem);
    folder.refresh();
    return DELETED;
  }

  /** Show the change that has made a write fail, and resolve to an error that begins with `outcome`. */
  async function explainRefusal(outcome) {
    const item = await loadKey(key);
    (openEditor ? renderHistory : renderItem)(item);
    return new Error(
      item.mod_revision
        ? `${outcome}: someone else has changed this key meanwhile. Their change is below.`
        : `${outcome}: this key has expired meanwhile, or someone else has deleted it.`,
    );
  }

  setChildren(container, card(displayBytes(key), result, markBox, content, expiryBox), historyBox);
  if (drafts.has(key)) edit(...drafts.get(key));
  else reload();
  followChanges(
    signal,
    () => followKey(),
    () => markBox.hasChildNodes(),
  );
  pollWhileVisible(1000, signal, showExpiry);
  return () => followKey({ isRequested: true });
}
