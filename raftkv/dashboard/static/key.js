// The panel for a single key: its value, its history and an editor. Writes use compare-and-swap, so they
// never overwrite a change that the user hasn't seen.

import { read, staleNotice, write } from "./api.js";
import { decodeText, displayBytes, encodeUtf8, getBytesField, percentEncode, toUint8Array } from "./bytes.js";
import {
  badge,
  button,
  card,
  confirmDialog,
  download,
  form,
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
import { formatDuration } from "./times.js";
import { diffBlock, formatValue, valueBlock } from "./values.js";

const LEASE_BYTES_PER_MS = 10;
// A follower may overstate a key's remaining time.
const EXPIRY_TOLERANCE_MS = 1000;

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

export function keyPanel(container, signal, key, onChanged) {
  const [content, historyBox, result] = [h("div", { tabindex: -1 }), h("div"), h("div", { role: "status" })];
  const drafts = keepDraft("edits by key", () => new Map());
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

  /** Show another client's change, unless the user is editing the key, or is asked to confirm something. */
  async function followKey() {
    const previous = shownItem;
    const item = await loadAndMark();
    if (!item || isEditing) return;
    if (document.querySelector("dialog") || hasSelection(content) || shownItem !== previous) return false;
    const isOutdated = (shown) =>
      !shown || shown.mod_revision !== item.mod_revision || isStale(shown) !== isStale(item);
    if (isOutdated(previous)) renderValue(item);
    // A history that is shown is worth keeping during an outage.
    if (!isOutdated(historyItem) || (historyItem && isStale(item))) return;
    if (historyBox.matches(":hover, :focus-within") || hasSelection(historyBox)) return false;
    renderHistory(item);
  }

  async function showExpiry() {
    const lease = shownItem?.lease;
    if (lease && (lease !== expiry.lease || Date.now() >= expiry.refetchAt)) expiry = await loadExpiry(lease);
    const seconds = Math.max(0, expiry.expiresAt - Date.now()) / 1000;
    patchChildren(
      expiryBox,
      lease &&
        expiry.expiresAt &&
        mutedText(`Expires in ${formatDuration(seconds)}, unless its lease is renewed.`),
    );
  }

  async function reload(message) {
    drafts.delete(key);
    isEditing = false;
    const item = await loadAndMark();
    if (item && !isEditing) renderItem(item);
    setChildren(result, message && notice("good", message));
  }

  function renderItem(item) {
    renderHistory(item);
    renderValue(item);
    if (item.mod_revision) content.focus();
  }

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

  function edit(baseItem, draft) {
    [shownItem, isEditing] = [null, true];
    // A text area turns all line endings into "\n". Mixed ones couldn't be restored, so they need base64.
    const lineEndings = new Set(baseItem.bytes.match(/\r\n?|\n/g));
    const [lineEnding = "\n"] = lineEndings;
    const text = lineEndings.size > 1 ? null : decodeText(baseItem.bytes);
    const conflict = h("div", { role: "alert" });
    const valueField = textArea(
      text === null ? "Value in base64" : "Value",
      draft ?? text ?? btoa(baseItem.bytes),
    );
    const editor = valueField.querySelector("textarea");

    /** Save the editor's text in place of `item`, or show what has happened to the key since. */
    async function save(item) {
      const { value } = editor;
      const bytes = text === null ? decodeBase64(value) : encodeUtf8(value.replace(/\r\n?|\n/g, lineEnding));
      if (!(await confirmIfInvalidJson(key, item, bytes))) return;
      try {
        const { revision } = await saveKey(key, item, toUint8Array(bytes));
        await reload(`Saved as revision ${revision}.`);
      } catch (error) {
        if (!["condition_failed", "no_such_lease"].includes(error.code)) throw error;
        const latestItem = await loadKey(key);
        if (latestItem.mod_revision && latestItem.bytes === bytes)
          return reload("The key has this value already.");
        setChildren(conflict, latestItem.mod_revision ? offerToReplace(latestItem) : offerToCreate());
      }
    }
    const offerToReplace = (latestItem) => [
      notice(
        "warn",
        `Not saved: someone else has changed this key meanwhile, in revision ${latestItem.mod_revision}. Their change is below.`,
      ),
      diffBlock(baseItem.bytes, latestItem.bytes),
      form("Replace their change", [], () => save(latestItem)),
    ];
    function offerToCreate() {
      const ttlMs = baseItem.ttl_ms ?? (expiry.lease === baseItem.lease && expiry.ttlMs);
      const ttl = ttlMs && `${ttlMs / 1000}s`;
      return [
        notice(
          "warn",
          `Not saved: ${describeDisappearance(baseItem)}. You can create it again with your text.`,
        ),
        form("Create it again", ttlField(ttl), ({ ttl }) =>
          save({ ...baseItem, mod_revision: 0, lease: null, ttl }),
        ),
      ];
    }
    setChildren(result);
    setChildren(
      content,
      form(
        "Save",
        valueField,
        () => save(baseItem),
        button("Cancel", () => reload()),
      ),
      conflict,
    );
    editor.oninput = () => drafts.set(key, [baseItem, editor.value]);
    editor.focus();
  }

  /** Return a handler that restores `oldItem`, or null if it can't (for example, if the key has a lease). */
  function makeRevertHandler(baseItem, oldItem) {
    const hasLease = baseItem.lease || oldItem.lease;
    if (hasLease || oldItem.mod_revision === baseItem.mod_revision || !hasPermission("write", key))
      return null;
    return async () => {
      const question = `Revert ${displayBytes(key)} to revision ${oldItem.mod_revision}?`;
      const consequences =
        "That revision's value is saved as a new version, unless the key has changed since you opened it.";
      if (!(await confirmDialog(question, consequences))) return;
      await runAndReport(result, async () => {
        try {
          const item = { mod_revision: baseItem.mod_revision, content_type: oldItem.content_type };
          const { revision } = await saveKey(key, item, toUint8Array(getBytesField(oldItem, "value")));
          drafts.delete(key);
          renderItem(await loadKey(key));
          onChanged();
          return `Reverted, as revision ${revision}.`;
        } catch (error) {
          if (error.code !== "condition_failed") throw error;
          renderItem(await loadKey(key));
          throw new Error(
            "Not reverted: someone else has changed this key meanwhile. Their change is below.",
          );
        }
      });
      result.scrollIntoView({ block: "nearest" });
    };
  }

  async function remove({ mod_revision }) {
    if (
      !(await confirmDialog(
        `Delete ${displayBytes(key)}?`,
        `It is deleted on all nodes, unless it has changed since revision ${mod_revision}.`,
      ))
    )
      return;
    await write("DELETE", keyPath(key), { if_revision: mod_revision });
    renderItem({ mod_revision: 0 });
    onChanged();
    return "Deleted.";
  }

  setChildren(container, card(displayBytes(key), result, markBox, content, expiryBox), historyBox);
  drafts.has(key) ? edit(...drafts.get(key)) : reload();
  followChanges(signal, followKey, () => markBox.hasChildNodes());
  pollWhileVisible(1000, signal, showExpiry);
}
