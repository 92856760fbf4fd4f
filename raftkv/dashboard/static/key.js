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
  field,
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
import { historyPanel } from "./history.js";
import { followChanges } from "./live.js";
import { cluster, hasPermission } from "./model.js";
import { formatDuration } from "./times.js";
import { diffBlock, formatValue, jsonError, valueBlock } from "./values.js";

const LEASE_BYTES_PER_MS = 10;

// Unsaved edits, by user and key. They survive when the view is closed, for example because a token expires.
const drafts = new Map();

const keyPath = (key) => `/v1/kv/${percentEncode(key)}`;
const isStale = (item) => Boolean(item.stale || item.isStale);
const textArea = (label, text) =>
  field(label, h("textarea", { name: "value", rows: 10, spellcheck: "false" }, text), { class: "wide" });

/** Read a key. A missing key has `mod_revision` 0. */
async function loadKey(key) {
  try {
    const item = await read(keyPath(key), { format: "json" });
    return { ...item, bytes: getBytesField(item, "value") };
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
    return { lease, expiresAt: Date.now() + response.remaining_ms, refetchAt: Date.now() + pauseMs };
  } catch (error) {
    return { lease, refetchAt: error.status === 403 ? Infinity : 0 };
  }
}

/** Write a value if the key is still at the revision of `item`, preserving its lease and content type. */
function saveKey(key, item, bytes) {
  const headers = item.content_type ? { "Content-Type": item.content_type } : {};
  return write(
    "PUT",
    keyPath(key),
    { if_revision: item.mod_revision, lease: item.lease },
    { headers, body: toUint8Array(bytes) },
  );
}

/**
 * Resolve to whether to save `bytes`, asking for confirmation if JSON is expected but they don't parse.
 *
 * `item` is the version being replaced.
 */
async function confirmIfInvalidJson(key, item, bytes) {
  const looksLikeJson = (value) => /^\s*[{[]/.test(value);
  const expectsJson =
    /[/+]json\b/i.test(item.content_type ?? "") ||
    key.endsWith(".json") ||
    (item.bytes ? looksLikeJson(item.bytes) && !jsonError(item.bytes) : looksLikeJson(bytes));
  const error = expectsJson && jsonError(bytes);
  return (
    !error || confirmDialog("Save invalid JSON?", `Programs that expect JSON in this key may fail. ${error}`)
  );
}

export function newKeyPanel(prefix, onCreated) {
  const keyField = field("Key", h("input", { name: "key", required: "", value: decodeText(prefix) }), {
    class: "wide",
  });
  async function create({ key, value }) {
    if (!(await confirmIfInvalidJson(key, {}, encodeUtf8(value)))) return;
    await saveKey(encodeUtf8(key), { mod_revision: 0 }, encodeUtf8(value));
    onCreated(encodeUtf8(key));
  }
  return card("New key", form("Create", [keyField, textArea("Value", "")], create));
}

export function keyPanel(container, signal, key, onChanged) {
  const [content, historyBox, result] = [h("div", { tabindex: -1 }), h("div"), h("div", { role: "status" })];
  const draftId = `${cluster.user.name} ${key}`;
  const expiryBox = h("div");
  // Null while the key is being edited.
  let shownItem = null;
  // The version up to which the history is shown.
  let historyItem = null;
  // The last answer about the key's lease: {lease, expiresAt, refetchAt}.
  let expiry = {};

  /** Show another client's change, unless the user is editing the key, or is asked to confirm something. */
  async function followKey() {
    const previous = shownItem;
    const isUndisturbed = () =>
      shownItem && shownItem === previous && !document.querySelector("dialog") && !hasSelection(content);
    const item = isUndisturbed() && (await loadKey(key));
    if (!isUndisturbed() || isStale(item)) return false;
    const isOutdated = (shown) => shown.mod_revision !== item.mod_revision || isStale(shown);
    if (isOutdated(previous)) renderValue(item);
    if (!isOutdated(historyItem)) return;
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

  function reload(message) {
    drafts.delete(draftId);
    runAndReport(result, async () => (renderItem(await loadKey(key)), message));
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
    shownItem = item;
    if (!item.mod_revision) {
      const staleWarning =
        item.isStale && notice("warn", "Stale: this node's copy lacks the key, but it may exist.");
      return setChildren(content, staleWarning || mutedText("This key doesn't exist."));
    }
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
      staleNotice(item),
      mutedText(badge("", value.kind), " ", metadata.filter(Boolean).join(" · ")),
      valueBlock(value),
      row(editButtons, downloadButton),
    );
  }

  function edit(baseItem, draft) {
    shownItem = null;
    // A text area turns all line endings into "\n". Mixed ones couldn't be restored, so they need base64.
    const lineEndings = new Set(baseItem.bytes.match(/\r\n?|\n/g));
    const [lineEnding = "\n"] = lineEndings;
    const text = lineEndings.size > 1 ? null : decodeText(baseItem.bytes);
    const conflict = h("div", { role: "alert" });
    async function submit({ value }) {
      const bytes = text === null ? atob(value) : encodeUtf8(value.replace(/\r\n?|\n/g, lineEnding));
      if (!(await confirmIfInvalidJson(key, baseItem, bytes))) return;
      try {
        const { revision } = await saveKey(key, baseItem, bytes);
        reload(`Saved as revision ${revision}.`);
      } catch (error) {
        if (error.code !== "condition_failed") throw error;
        const latestItem = await loadKey(key);
        if (latestItem.mod_revision && latestItem.bytes === bytes)
          return reload("The key has this value already.");
        const conflictText = latestItem.mod_revision
          ? `changed this key meanwhile, in revision ${latestItem.mod_revision}`
          : "deleted this key meanwhile";
        setChildren(
          conflict,
          notice(
            "warn",
            `Not saved: someone else has ${conflictText}. Their change is below. Save again to replace it with your text.`,
          ),
          diffBlock(baseItem.bytes, latestItem.bytes),
        );
        baseItem = latestItem;
      }
    }
    setChildren(result);
    setChildren(
      content,
      form(
        "Save",
        textArea(text === null ? "Value in base64" : "Value", draft ?? text ?? btoa(baseItem.bytes)),
        submit,
        button("Cancel", () => reload()),
      ),
      conflict,
    );
    const [editor, originalItem] = [content.querySelector("textarea"), baseItem];
    editor.oninput = () => drafts.set(draftId, [originalItem, editor.value]);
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
          const { revision } = await saveKey(key, item, getBytesField(oldItem, "value"));
          drafts.delete(draftId);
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

  setChildren(container, card(displayBytes(key), result, content, expiryBox), historyBox);
  drafts.has(draftId) ? edit(...drafts.get(draftId)) : reload();
  followChanges(signal, followKey);
  pollWhileVisible(1000, signal, showExpiry);
}
