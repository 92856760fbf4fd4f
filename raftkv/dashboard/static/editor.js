// The editor of a key's value and TTL. It never overwrites a change that the user hasn't seen, unless the user
// confirms that for a counter.

import { form, showResult } from "./actions.js";
import { decodeText, displayBytes, encodeUtf8, toUint8Array } from "./bytes.js";
import { changeCounter, isInteger, trimInteger } from "./counters.js";
import { button, h, notice, setChildren } from "./dom.js";
import { confirmIfUnexpected, loadKey, saveKey, textArea, ttlField } from "./saving.js";
import { formatTtl } from "./times.js";
import { diffBlock } from "./values.js";

// A follower may overstate a key's remaining time.
export const EXPIRY_TOLERANCE_MS = 1000;

const formatOwnTtl = ({ ttl_ms }) => (ttl_ms ? formatTtl(ttl_ms) : "");
const describeLifetime = ({ lease, ttl_ms }) =>
  ttl_ms ? `a TTL of ${formatTtl(ttl_ms)}` : lease ? `the lease ${lease}` : "no TTL";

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

/** Return a sentence to append to a notice if a key's TTL or lease has changed. */
function describeLifetimeChange(seen, latest) {
  const [before, after] = [seen, latest].map(describeLifetime);
  return before === after ? "" : ` It has ${after} now, instead of ${before}.`;
}

/** Say how a key has changed since the user saw it as `seen`. */
function describeChange(seen, latest) {
  const lifetimeChange = describeLifetimeChange(seen, latest);
  if (seen.mod_revision === latest.mod_revision)
    return `someone else has changed its TTL meanwhile.${lifetimeChange}`;
  if (seen.bytes !== latest.bytes && isInteger(seen.bytes) && isInteger(latest.bytes))
    return `this integer has changed to ${latest.bytes} meanwhile.${lifetimeChange}`;
  return `someone else has changed this key meanwhile, in revision ${latest.mod_revision}.${lifetimeChange}`;
}

/**
 * Return an editor for the version `baseItem`, as {elements, focus, showLifetime}. `typed` is a draft's fields.
 *
 * `panel` has:
 * - `drafts`: the unsaved [baseItem, typed] of each key.
 * - `result`: the element for the message after a save.
 * - `readSaved()`: resolves to the key after a save, or to null.
 * - `close(item)`: replaces the editor with that key.
 * - `cancel()`: discards the edit.
 */
export function keyEditor(key, baseItem, typed, panel) {
  const { drafts, result } = panel;
  // The panel keeps updating the TTL of its own item.
  baseItem = { ...baseItem };
  // A text area turns all line endings into "\n". Mixed ones couldn't be restored, so they need base64.
  const lineEndings = new Set(baseItem.bytes.match(/\r\n?|\n/g));
  const [lineEnding = "\n"] = lineEndings;
  const text = lineEndings.size > 1 ? null : decodeText(baseItem.bytes);
  let storedValue = text?.replace(/\r\n?/g, "\n") ?? btoa(baseItem.bytes);
  // A TTL that was typed starts anew, even if it is the same. Otherwise the key keeps its expiry or lease.
  let isTtlTyped = typed?.isTtlTyped ?? false;
  // The TTL of the key's lease, if it doesn't have its own.
  let leaseTtlMs = null;
  const conflict = h("div", { role: "alert" });
  const valueField = textArea(text === null ? "Value in base64" : "Value", typed?.value ?? storedValue);
  const ttlBox = ttlField(typed?.ttl ?? formatOwnTtl(baseItem));
  // A TTL would take the key from its lease.
  ttlBox.hidden = Boolean(baseItem.lease && !baseItem.ttl_ms);
  const [editor, ttlInput] = [valueField.querySelector("textarea"), ttlBox.querySelector("input")];
  const readFields = () => ({ value: editor.value, ttl: ttlInput.value.trim(), isTtlTyped });

  function updateDraft() {
    if (editor.value === storedValue && !isTtlTyped) drafts.delete(key);
    else drafts.set(key, [baseItem, readFields()]);
  }

  /** Follow the key's current TTL, which a touch changes without a new revision, until the user types one. */
  function showLifetime({ mod_revision, ttl_ms, expiresAt }, currentLeaseTtlMs) {
    if (!mod_revision) return;
    leaseTtlMs = currentLeaseTtlMs;
    const isSameVersion = mod_revision === baseItem.mod_revision;
    if (isSameVersion) baseItem = { ...baseItem, expiresAt, ...(!isTtlTyped && { ttl_ms }) };
    if (!isTtlTyped && ttlInput.value !== formatOwnTtl({ ttl_ms })) ttlInput.value = formatOwnTtl({ ttl_ms });
  }

  function encodeValue(value) {
    if (value === storedValue) return baseItem.bytes;
    return text === null ? decodeBase64(value) : encodeUtf8(trimInteger(value).replaceAll("\n", lineEnding));
  }

  /** Write `bytes` in place of `item`, and resolve to the revision. A null `ttl` keeps the expiry. */
  async function writeValue(item, bytes, ttl, isConfirmed) {
    // No condition of a write covers the TTL.
    if (item.mod_revision && ttl !== null && describeLifetime(await loadKey(key)) !== describeLifetime(item))
      throw Object.assign(new Error(), { code: "condition_failed" });
    if (isConfirmed && isInteger(item.bytes) && isInteger(bytes)) {
      const lifetime = ttl === null ? { keep_ttl: true } : { ttl: ttl || undefined };
      return changeCounter(key, "put", { value: bytes, content_type: item.content_type, ...lifetime });
    }
    const target = ttl === null ? item : { ...item, lease: null, ttl };
    return (await saveKey(key, target, toUint8Array(bytes))).revision;
  }

  /** Save the editor's text in place of `item`, or show what has happened to the key since. */
  async function save(item, { isConfirmed = false } = {}) {
    const [sent, sentDraft] = [readFields(), drafts.get(key)];
    const bytes = encodeValue(sent.value);
    const keepsExpiry = item.mod_revision && !sent.isTtlTyped;
    if (!(await confirmIfUnexpected(key, item, bytes))) return;
    let revision, message;
    try {
      revision = await writeValue(item, bytes, keepsExpiry ? null : sent.ttl, isConfirmed);
    } catch (error) {
      if (!["condition_failed", "no_such_lease"].includes(error.code)) throw error;
      const latestItem = await loadKey(key);
      if (!latestItem.mod_revision) return showConflict(offerToCreate());
      if (latestItem.bytes !== bytes || !keepsExpiry) return showConflict(offerToReplace(latestItem, bytes));
      revision = latestItem.mod_revision;
      message = `The key has this value already.${describeLifetimeChange(baseItem, latestItem)}`;
    }
    const latestItem = await panel.readSaved();
    message ??= `Saved as revision ${revision}.`;
    const hasTypedTtl = isTtlTyped && (!sent.isTtlTyped || readFields().ttl !== sent.ttl);
    // The user may have left, and opened the draft in another editor.
    const hasTypedMore = editor.isConnected
      ? editor.value !== sent.value || hasTypedTtl
      : drafts.has(key) && drafts.get(key) !== sentDraft;
    if (!hasTypedMore) {
      drafts.delete(key);
      panel.close(latestItem);
      return showResult(result, notice("good", message));
    }
    // The edit goes on from the version that was saved.
    baseItem = { ...(latestItem?.mod_revision ? latestItem : item), bytes, mod_revision: revision };
    [storedValue, isTtlTyped] = [sent.value, hasTypedTtl];
    if (editor.isConnected) updateDraft();
    setChildren(conflict);
    showResult(result, notice("warn", `${message} What you have typed since isn't saved yet.`));
  }

  function showConflict([reason, ...offer]) {
    if (editor.isConnected)
      setChildren(conflict, notice("warn", `Not saved: ${reason}`, offer.shift()), offer);
    else showResult(result, notice("warn", `Not saved: ${reason}`), displayBytes(key));
  }

  const offerToReplace = (latestItem, bytes) => [
    describeChange(baseItem, latestItem),
    [
      isInteger(latestItem.bytes) &&
        isInteger(bytes) &&
        " If you replace it, your integer is set even if theirs has changed again.",
      isTtlTyped && " Replacing it also sets your TTL.",
    ],
    baseItem.bytes !== latestItem.bytes && diffBlock(baseItem.bytes, latestItem.bytes),
    form("Replace their change", [], () => save(latestItem, { isConfirmed: isInteger(bytes) })),
  ];

  function offerToCreate() {
    if (ttlBox.hidden && leaseTtlMs) ttlInput.value = formatTtl(leaseTtlMs);
    ttlBox.hidden = false;
    return [
      `${describeDisappearance(baseItem)}.`,
      " You can create it again with your text and this TTL.",
      form("Create it again", [], () => save({ ...baseItem, mod_revision: 0 })),
    ];
  }

  editor.oninput = updateDraft;
  ttlInput.oninput = () => {
    // Without a TTL, an empty field changes nothing.
    isTtlTyped = Boolean(ttlInput.value.trim() || baseItem.ttl_ms);
    updateDraft();
  };
  return {
    elements: [
      form("Save", [valueField, ttlBox], () => save(baseItem), button("Cancel", panel.cancel)),
      conflict,
    ],
    focus: () => editor.focus(),
    showLifetime,
  };
}
