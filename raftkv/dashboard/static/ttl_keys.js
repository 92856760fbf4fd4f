// A rollback skips all keys that expire. This module finds those that had a TTL, as opposed to a lease that a
// program holds, and lets the user bring back their values.

import { read } from "./api.js";
import { displayBytes, getBytesField, percentEncode, toUint8Array } from "./bytes.js";
import { field, formDialog, h, mutedText } from "./dom.js";
import { keyPath, saveKey } from "./saving.js";
import { formatValue, valueBlock } from "./values.js";

// Each check takes a request or two.
const MAX_CHECKED_KEYS = 200;
// As in archive/range_gaps.py.
const BOOKKEEPING_KEY =
  /^(apscheduler|barriers|celery-beat|django-tasks|partitions|queues|rate-limiters|schedules)\/\{/;

/**
 * Resolve to a Map from the keys that a rollback skips as "leased" to {reason, hasOldValue, exists}.
 *
 * `reason` is "ttl", "leased", or "ttl_or_lease" if that is unknown. The history only has the id of a key's
 * lease. As in `raftkv rollback`, it counts as a TTL unless it had other keys, or has outlived its key.
 */
export async function classifyLeasedKeys(plan, fetchDiffPage) {
  const entries = plan.skipped.filter(({ reason }) => reason === "leased");
  const keys = entries
    .map((entry) => getBytesField(entry, "key"))
    .filter((key) => !BOOKKEEPING_KEY.test(key));
  if (!keys.length) return new Map();
  const kinds = new Map(keys.map((key) => [key, { reason: "ttl_or_lease" }]));
  const [changes, keysByLease] = [[], new Map()];
  for (let cursor; cursor !== null;) {
    const range = { start: keys[0], end: `${keys.at(-1)}\0` };
    const page = await fetchDiffPage({ ...range, from: plan.to, to: plan.since, cursor });
    for (const change of page.changes) {
      const [key, before, after] = [getBytesField(change, "key"), change.before, change.after];
      const leases = [before?.lease, after?.lease].filter(Boolean);
      if (!kinds.has(key) || !leases.length) continue;
      for (const lease of leases) keysByLease.set(lease, (keysByLease.get(lease) ?? new Set()).add(key));
      changes.push({ key, leases, hasOldValue: Boolean(before), exists: Boolean(after) });
    }
    cursor = page.cursor;
  }
  let checkedCount = 0;
  for (const { key, leases, ...states } of changes) {
    if (leases.some((lease) => keysByLease.get(lease).size > 1)) kinds.set(key, { reason: "leased" });
    else if (checkedCount++ < MAX_CHECKED_KEYS) {
      // For example, the user may not read the lease.
      const reason = await checkLeases(key, leases, states.exists).catch(() => "ttl_or_lease");
      kinds.set(key, { reason, ...states });
    }
  }
  return kinds;
}

async function checkLeases(key, leases, exists) {
  const orNull = (error) => (error.status === 404 ? null : Promise.reject(error));
  const item = exists && (await read(keyPath(key), { format: "json" }).catch(orNull));
  if (item?.lease && !item.ttl_ms) return "leased";
  for (const lease of leases)
    if (lease !== item?.lease && (await read(`/v1/leases/${percentEncode(lease)}`).catch(orNull)))
      return "leased";
  return "ttl";
}

/** Offer to write the value that `key` had at the plan's target. Resolve to a message if that is done. */
export async function offerOldValue(key, plan, fetchDiffPage) {
  const { changes } = await fetchDiffPage({ start: key, end: `${key}\0`, from: plan.to, to: plan.since });
  const { before, after } = changes[0] ?? {};
  if (!before) throw new Error(`The old value of ${displayBytes(key)} is no longer kept.`);
  const bytes = getBytesField(before, "value");
  async function save({ ttl }) {
    const item = { mod_revision: after?.mod_revision ?? 0, content_type: before.content_type, ttl };
    try {
      await saveKey(key, item, toUint8Array(bytes));
    } catch (error) {
      if (error.code !== "condition_failed") throw error;
      throw new Error("Not saved: this key has changed since the preview. Preview the rollback again.");
    }
    return `${displayBytes(key)} has its old value, ${ttl ? `with a TTL of ${ttl}` : "without a TTL"}.`;
  }
  const expiry = before.lease ? "The history doesn't have its TTL." : "It had no TTL, and won't expire.";
  return formDialog(
    `${after ? "Replace" : "New key"} ${displayBytes(key)}`,
    [mutedText(`It gets this old value. ${expiry}`), valueBlock(formatValue(bytes))],
    after ? "Replace" : "Create",
    Boolean(before.lease) &&
      field("TTL", h("input", { name: "ttl", required: "", pattern: ".*\\S.*", placeholder: "24h" })),
    save,
  );
}
