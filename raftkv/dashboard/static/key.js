// The panel for a single key: its value, its history and an editor. Writes use compare-and-swap, so they
// never overwrite a change that the user hasn't seen, unless the user confirms that for a counter.

import { read, staleNotice, write } from "./api.js";
import { decodeText, displayBytes, encodeUtf8, getBytesField, percentEncode, toUint8Array } from "./bytes.js";
import { addToCounter, changeCounter, isInteger } from "./counters.js";
import {
  badge,
  button,
  card,
  confirmDialog,
  download,
  field,
  form,
  formDialog,
  formatCount,
  h,
  hasSelection,
  mutedText,
  notice,
  patchChildren,
  pollWhileVisible,
  row,
  runAndReport,
  setChildren,
} from "./dom.js";
import { keepDraft } from "./drafts.js";
import { historyPanel } from "./history.js";
import { followChanges, reloadFailure } from "./live.js";
import { hasPermission } from "./model.js";
import { confirmIfInvalidJson, keyPath, saveKey, textArea, ttlField } from "./saving.js";
import { formatExpiry, formatTtl } from "./times.js";
import { diffBlock, formatValue, valueBlock } from "./values.js";

const LEASE_BYTES_PER_MS = 10;
// A follower may overstate a key's remaining time.
const EXPIRY_TOLERANCE_MS = 1000;
const DELETED = "Deleted.";

const isStale = (item) => Boolean(item.stale || item.isStale);

/** Read a key. A missing key has `mod_revision` 0. */
async function loadKey(key) {
  try {
    const item = await read(keyPath(key), { format: "json" });
    return { ...item, bytes: getBytesField(item, "value"), expiresAt: Date.now() + item.remaining_ms };
  } catch (error) {
    if (error.code !== "key_not_found") throw error;
    return { bytes: "", mod_revision: 0, isStale: error.isStale };
  }
}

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

function decodeBase64(text) {
  try {
    return atob(text);
  } catch {
    throw new Error(
      "Not saved: this isn't base64, which has groups of four letters, digits, + or /, and = only at its end.",
    );
  }
}

/** Say why a key no longer exists. The store doesn't record whether it has expired, so the time must tell. */
function describeDisappearance({ lease, expiresAt }) {
  if (!lease) return "someone else has deleted this key meanwhile";
  if (Date.now() < expiresAt - EXPIRY_TOLERANCE_MS)
    return "this key was deleted meanwhile, or its lease has ended";
  return "this key has expired";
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
  let isEditing = false;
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
      const item = await loadKey(key);
      markIfStale(item);
      return item;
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
    if (!isEditing && isOutdated(previous)) renderValue(item);
    if (item.mod_revision && !isStale(item) && result.textContent === DELETED)
      setChildren(result, notice("warn", "This key was created again after you deleted it."));
    // A history that is shown is worth keeping during an outage.
    if (!isOutdated(historyItem) || (historyItem && isStale(item))) return;
    const isInUse = historyBox.matches(":hover, :focus-within") || hasSelection(historyBox);
    if (isInUse && !isRequested && historyItem && !isStale(historyItem)) return false;
    renderHistory(item);
  }

  async function showExpiry() {
    const { lease, ttl_ms } = shownItem ?? {};
    if (lease && (lease !== expiry.lease || Date.now() >= expiry.refetchAt)) {
      const latest = await loadExpiry(lease);
      // Latency mustn't make the clock time flicker.
      if (Math.abs(latest.expiresAt - expiry.expiresAt) < EXPIRY_TOLERANCE_MS)
        latest.expiresAt = expiry.expiresAt;
      expiry = latest;
    }
    patchChildren(
      expiryBox,
      lease &&
        expiry.expiresAt &&
        mutedText(
          `Expires ${formatExpiry(expiry.expiresAt)}, unless its ${ttl_ms ? "TTL" : "lease"} is renewed.`,
        ),
    );
  }

  /** Close the editor, and show the key's current state. */
  async function reload() {
    drafts.delete(key);
    isEditing = false;
    setChildren(result);
    if (content.querySelector("form")) setChildren(content);
    const item = await loadAndMark();
    if (item && !isEditing) renderItem(item);
    return item;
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
    [shownItem, isEditing] = [item, false];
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

  /** Open the editor. `typed` is a draft's {value, ttl}. */
  function edit(baseItem, typed) {
    [shownItem, isEditing] = [null, true];
    // A text area turns all line endings into "\n". Mixed ones couldn't be restored, so they need base64.
    const lineEndings = new Set(baseItem.bytes.match(/\r\n?|\n/g));
    const [lineEnding = "\n"] = lineEndings;
    const text = lineEndings.size > 1 ? null : decodeText(baseItem.bytes);
    let stored = {
      value: text?.replace(/\r\n?/g, "\n") ?? btoa(baseItem.bytes),
      ttl: baseItem.ttl_ms ? formatTtl(baseItem.ttl_ms) : "",
    };
    const conflict = h("div", { role: "alert" });
    const valueField = textArea(text === null ? "Value in base64" : "Value", (typed ?? stored).value);
    const ttlBox = ttlField((typed ?? stored).ttl);
    // A TTL would take the key from its lease.
    ttlBox.hidden = Boolean(baseItem.lease && !baseItem.ttl_ms);
    const [editor, ttlInput] = [valueField.querySelector("textarea"), ttlBox.querySelector("input")];
    const readFields = () => ({ value: editor.value, ttl: ttlInput.value.trim() });

    function updateDraft() {
      const { value, ttl } = readFields();
      if (value === stored.value && ttl === stored.ttl) drafts.delete(key);
      else drafts.set(key, [baseItem, { value, ttl }]);
    }

    function encodeValue(value, item) {
      if (text === null) return decodeBase64(value);
      // With a line break, an integer couldn't be incremented any more.
      const line = value.replace(/^\n+|\n+$/g, "");
      return isInteger(item.bytes) && isInteger(line) ? line : encodeUtf8(value.replaceAll("\n", lineEnding));
    }

    /** Save the editor's text in place of `item`, or show what has happened to the key since. */
    async function save(item, { isConfirmed = false } = {}) {
      const [sent, sentDraft] = [readFields(), drafts.get(key)];
      const bytes = encodeValue(sent.value, item);
      const keepsExpiry = item.mod_revision && (ttlBox.hidden || sent.ttl === stored.ttl);
      if (!(await confirmIfInvalidJson(key, item, bytes))) return;
      let revision, message;
      try {
        if (isConfirmed && isInteger(item.bytes) && isInteger(bytes)) {
          const lifetime = keepsExpiry ? { keep_ttl: true } : { ttl: sent.ttl || undefined };
          revision = await changeCounter(key, "put", {
            value: bytes,
            content_type: item.content_type,
            ...lifetime,
          });
        } else {
          const target = keepsExpiry ? item : { ...item, lease: null, ttl: sent.ttl };
          ({ revision } = await saveKey(key, target, toUint8Array(bytes)));
        }
      } catch (error) {
        if (!["condition_failed", "no_such_lease"].includes(error.code)) throw error;
        const latestItem = await loadKey(key);
        if (!latestItem.mod_revision) return setChildren(conflict, offerToCreate());
        if (latestItem.bytes !== bytes || !keepsExpiry)
          return setChildren(conflict, offerToReplace(latestItem, bytes));
        [revision, message] = [latestItem.mod_revision, "The key has this value already."];
      }
      const latestItem = await loadAndMark();
      if (latestItem) folder.showValue(key, latestItem);
      message ??= `Saved as revision ${revision}.`;
      // The user may have left, and opened the draft in another editor.
      const hasTypedMore = editor.isConnected
        ? JSON.stringify(readFields()) !== JSON.stringify(sent)
        : drafts.has(key) && drafts.get(key) !== sentDraft;
      if (!hasTypedMore) {
        drafts.delete(key);
        isEditing = false;
        latestItem ? renderItem(latestItem) : setChildren(content);
        return setChildren(result, notice("good", message));
      }
      // The edit goes on from the version that was saved.
      baseItem = { ...(latestItem?.mod_revision ? latestItem : item), bytes, mod_revision: revision };
      stored = sent;
      if (editor.isConnected) updateDraft();
      setChildren(conflict);
      setChildren(result, notice("warn", `${message} What you have typed since isn't saved yet.`));
    }
    const offerToReplace = (latestItem, bytes) => [
      notice(
        "warn",
        `Not saved: someone else has changed this key meanwhile, in revision ${latestItem.mod_revision}. Their change is below.`,
        isInteger(latestItem.bytes) &&
          isInteger(bytes) &&
          " If you replace it, your integer is set even if theirs has changed again.",
      ),
      diffBlock(baseItem.bytes, latestItem.bytes),
      form("Replace their change", [], () => save(latestItem, { isConfirmed: isInteger(bytes) })),
    ];
    function offerToCreate() {
      if (ttlBox.hidden && expiry.lease === baseItem.lease && expiry.ttlMs)
        ttlInput.value = formatTtl(expiry.ttlMs);
      ttlBox.hidden = false;
      return [
        notice(
          "warn",
          `Not saved: ${describeDisappearance(baseItem)}. You can create it again with your text and this TTL.`,
        ),
        form("Create it again", [], () => save({ ...baseItem, mod_revision: 0 })),
      ];
    }
    setChildren(result);
    setChildren(
      content,
      form("Save", [valueField, ttlBox], () => save(baseItem), button("Cancel", reload)),
      conflict,
    );
    editor.oninput = ttlInput.oninput = updateDraft;
    editor.focus();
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
          (isEditing ? renderHistory : renderItem)(await loadKey(key));
          throw new Error(
            "Not reverted: someone else has changed this key meanwhile. Their change is below.",
          );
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
    const item = message && (await reload());
    if (item) folder.showValue(key, item);
    return message;
  }

  async function remove({ bytes, mod_revision }) {
    const condition = isInteger(bytes)
      ? "whatever integer it has by then"
      : `unless it has changed since revision ${mod_revision}`;
    if (!(await confirmDialog(`Delete ${displayBytes(key)}?`, `It is deleted on all nodes, ${condition}.`)))
      return;
    if (isInteger(bytes)) await changeCounter(key, "delete");
    else await write("DELETE", keyPath(key), { if_revision: mod_revision });
    renderUnlessEdited({ mod_revision: 0 });
    folder.refresh();
    return DELETED;
  }

  setChildren(container, card(displayBytes(key), result, markBox, content, expiryBox), historyBox);
  drafts.has(key) ? edit(...drafts.get(key)) : reload();
  followChanges(
    signal,
    () => followKey(),
    () => markBox.hasChildNodes(),
  );
  pollWhileVisible(1000, signal, showExpiry);
  return () => followKey({ isRequested: true });
}
