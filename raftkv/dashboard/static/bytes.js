// Keys and values are any bytes. Here they are strings with one character for each byte, which sort like keys.

export const toArray = (bytes) => Uint8Array.from(bytes, (each) => each.charCodeAt(0));
export const fromText = (text) =>
  Array.from(new TextEncoder().encode(text), (code) => String.fromCharCode(code)).join("");
export const hex = (byte) => byte.charCodeAt(0).toString(16).padStart(2, "0");
export const toUrl = (bytes) => String(bytes).replace(/[^\w.-]/g, (byte) => `%${hex(byte)}`);
export const fromUrl = (text) =>
  text.replace(/%([0-9a-f]{2})/gi, (_, code) => String.fromCharCode(parseInt(code, 16)));

/** Returns the bytes in the field `name` or `name_base64` of a response, or null if it has neither. */
export function bytesOf(fields, name) {
  if (fields[name] != null) return fromText(fields[name]);
  return `${name}_base64` in fields ? atob(fields[`${name}_base64`]) : null;
}

/** Decodes bytes as text, or returns null if they aren't readable text. */
export function toText(bytes) {
  if (/[\x00-\x08\x0e-\x1f]/.test(bytes)) return null;
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(toArray(bytes));
  } catch {
    return null;
  }
}

export const readable = (bytes) => toText(bytes) ?? bytes.replace(/[^ -~]/g, (byte) => `\\x${hex(byte)}`);

/** This string sorts after every key. */
export const END = "\u0100";

/** Returns the first key that sorts after all keys with this prefix. */
export function prefixEnd(prefix) {
  const stem = prefix.replace(/\xff+$/, "");
  return stem ? stem.slice(0, -1) + String.fromCharCode(stem.charCodeAt(stem.length - 1) + 1) : END;
}

export const queryOf = (fields) =>
  Object.entries(fields)
    .filter(([, value]) => value != null && value !== END)
    .map(([name, value]) => `${name}=${toUrl(value)}`)
    .join("&");
