// Byte string helpers. Keys and values are arbitrary bytes, represented as strings with one character per
// byte, so that string comparison matches the key order.

export const toUint8Array = (bytes) => Uint8Array.from(bytes, (byte) => byte.charCodeAt(0));
export const encodeUtf8 = (text) =>
  Array.from(new TextEncoder().encode(text), (code) => String.fromCharCode(code)).join("");
export const toHex = (byte) => byte.charCodeAt(0).toString(16).padStart(2, "0");
export const percentEncode = (bytes) => String(bytes).replace(/[^\w.-]/g, (byte) => `%${toHex(byte)}`);
export const percentDecode = (text) =>
  text.replace(/%([0-9a-f]{2})/gi, (_, code) => String.fromCharCode(parseInt(code, 16)));

/** Return the bytes in a response's `name` or `name_base64` field, or null if it has neither. */
export function getBytesField(fields, name) {
  if (fields[name] != null) return encodeUtf8(fields[name]);
  return `${name}_base64` in fields ? atob(fields[`${name}_base64`]) : null;
}

/** Decode UTF-8. Return null if the bytes are invalid UTF-8 or look like binary data. */
export function decodeText(bytes) {
  if (/[\x00-\x08\x0e-\x1f]/.test(bytes)) return null;
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(toUint8Array(bytes));
  } catch {
    return null;
  }
}

export const displayBytes = (bytes) =>
  decodeText(bytes) ?? bytes.replace(/[^ -~]/g, (byte) => `\\x${toHex(byte)}`);

/** A sentinel that sorts after every key. */
export const KEYSPACE_END = "\u0100";

/** Return the exclusive end of the key range that has this prefix. */
export function prefixEnd(prefix) {
  const stem = prefix.replace(/\xff+$/, "");
  return stem ? stem.slice(0, -1) + String.fromCharCode(stem.charCodeAt(stem.length - 1) + 1) : KEYSPACE_END;
}

export const buildQuery = (fields) =>
  Object.entries(fields)
    .filter(([, value]) => value != null && value !== KEYSPACE_END)
    .map(([name, value]) => `${name}=${percentEncode(value)}`)
    .join("&");
