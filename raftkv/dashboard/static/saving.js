// What New key and the editor share: their fields, the check of the value, reading and the conditional write.

import { read, write } from "./api.js";
import { encodeUtf8, getBytesField, percentEncode } from "./bytes.js";
import { isInteger } from "./counters.js";
import { confirmDialog, field, h } from "./dom.js";
import { jsonError } from "./values.js";

export const keyPath = (key) => `/v1/kv/${percentEncode(key)}`;
export const textArea = (label, text) =>
  field(label, h("textarea", { name: "value", rows: 10, spellcheck: "false" }, text), { class: "wide" });
export const ttlField = (value) =>
  field("TTL (empty: no expiry)", h("input", { name: "ttl", value, placeholder: "24h", size: 16 }));

/** Read a key. A missing key has `mod_revision` 0. */
export async function loadKey(key) {
  try {
    const item = await read(keyPath(key), { format: "json" });
    return { ...item, bytes: getBytesField(item, "value"), expiresAt: Date.now() + item.remaining_ms };
  } catch (error) {
    if (error.code !== "key_not_found") throw error;
    return { bytes: "", mod_revision: 0, isStale: error.isStale };
  }
}

/**
 * Write the Uint8Array `body` if the key is still at `mod_revision`, which is 0 if it must not exist.
 *
 * Passing a key's item preserves its lease and content type. `ttl` is a duration as the user typed it.
 */
export function saveKey(key, { mod_revision, lease, content_type, ttl = "" }, body) {
  const query = { if_revision: mod_revision, lease, ttl: encodeUtf8(ttl.trim()) || null };
  const headers = content_type ? { "Content-Type": encodeUtf8(content_type) } : {};
  return write("PUT", keyPath(key), query, { headers, body });
}

/**
 * Resolve to whether to save `bytes`, asking for confirmation if programs expect JSON or an integer instead.
 *
 * `item` is the version being replaced.
 */
export async function confirmIfUnexpected(key, item, bytes) {
  const looksLikeJson = (value) => /^\s*[{[]/.test(value);
  const expectsJson =
    /[/+]json\b/i.test(item.content_type ?? "") ||
    key.endsWith(".json") ||
    (item.bytes ? looksLikeJson(item.bytes) && !jsonError(item.bytes) : looksLikeJson(bytes));
  const error = expectsJson && jsonError(bytes);
  if (error)
    return confirmDialog("Save invalid JSON?", `Programs that expect JSON in this key may fail. ${error}`);
  if (!item.mod_revision || !isInteger(item.bytes) || isInteger(bytes)) return true;
  return confirmDialog(
    "Replace an integer?",
    "The new value isn't an integer, such as 1000 or -5. Programs that increment this key will fail.",
  );
}
