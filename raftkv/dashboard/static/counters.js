// Writes to a key that holds an integer. A counter may change faster than a person can compare and swap, so
// these apply to whatever integer it has by then.

import { writeTransaction } from "./api.js";

const MIN_INTEGER = "-9223372036854775807";

export const isInteger = (text) => /^-?\d{1,19}$/.test(text) && BigInt(text) >= BigInt(MIN_INTEGER);

/** Drop the white space around a typed integer, with which it couldn't be incremented. */
export const trimInteger = (text) => (isInteger(text.trim()) ? text.trim() : text);

/** Apply an operation of a transaction to `key` if it still holds an integer, and resolve to the revision. */
export async function changeCounter(key, operation, fields = {}) {
  const key_base64 = btoa(key);
  const transaction = {
    // The comparison with a number fails the transaction for any other value.
    if: [
      { key_base64, target: "exists", value: true },
      { key_base64, op: ">=", value: JSON.rawJSON(MIN_INTEGER) },
    ],
    then: [{ [operation]: { key_base64, ...fields } }],
  };
  try {
    const { succeeded, revision } = await writeTransaction(transaction);
    if (succeeded) return revision;
  } catch (error) {
    if (error.code !== "not_a_number") throw error;
  }
  const message = "Not changed: meanwhile, this key was deleted, or got a value that isn't an integer.";
  throw Object.assign(new Error(message), { code: "condition_failed" });
}

export function addToCounter(key, amount) {
  if (!isInteger(amount)) throw new Error("Not changed: enter an integer, such as 10 or -10.");
  return changeCounter(key, "increment", { by: JSON.rawJSON(String(BigInt(amount))) });
}
