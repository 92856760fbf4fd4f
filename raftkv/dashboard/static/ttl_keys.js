// A rollback skips all keys that expire. This module finds those that had a TTL, as opposed to a lease that a
// program holds, and lets the user bring back their values.

import { formDialog } from "./actions.js";
import { read } from "./api.js";
import { displayBytes, getBytesField, percentEncode, toUint8Array } from "./bytes.js";
import { field, formatCount, formatNumber, h, mutedText, notice } from "./dom.js";
import { keyPath, saveKey } from "./saving.js";
import { formatValue, valueBlock } from "./values.js";

// Each check takes a request or two. The preview checks this many keys, and the others are checked on demand.
const MAX_CHECKED_KEYS = 200;
const PARALLEL_REQUESTS = 5;
// As in archive/range_gaps.py.
const BOOKKEEPING_KEY =
  /^(apscheduler|barriers|celery-beat|django-tasks|partitions|queues|rate-limiters|schedules)\/\{/;

/** Yield the pages of the plan's changes, with their values, in the range of the sorted `keys`. */
async function* fetchChanges(plan, keys, fetchDiffPage) {
  const range = { start: keys[0], end: `${keys.at(-1)}\0` };
  for (let cursor; cursor !== null;) {
    const page = await fetchDiffPage({ ...range, from: plan.to, to: plan.since, cursor });
    yield page.changes.map((change) => ({ ...change, key: getBytesField(change, "key") }));
    cursor = page.cursor;
  }
}

/** Call `action` for each of `items`, several at a time. After an error, start no more, and throw it. */
async function forEachInParallel(items, action) {
  for (let start = 0; start < items.length; start += PARALLEL_REQUESTS) {
    const results = await Promise.allSettled(items.slice(start, start + PARALLEL_REQUESTS).map(action));
    for (const { reason } of results) if (reason) throw reason;
  }
}

// As `_has_old_value` in api/rest/rollback.py.
const describeContent = (item) =>
  item && JSON.stringify([getBytesField(item, "value"), item.content_type, Boolean(item.lease)]);

/**
 * Resolve to a Map from the keys that a rollback skips as "leased" to {reason, leases, hasOldValue, exists}.
 *
 * `reason` is "ttl", "leased", "ttl_or_lease" if that is unknown so far, or "same" if the key has its old
 * value. The history only has the id of a key's lease. As in `raftkv rollback`, it counts as a TTL unless it
 * had other keys, or has outlived its key. `onProgress(text)` may throw to end the work.
 */
export async function classifyLeasedKeys(plan, fetchDiffPage, onProgress) {
  const entries = plan.skipped.filter(({ reason }) => reason === "leased");
  const keys = entries
    .map((entry) => getBytesField(entry, "key"))
    .filter((key) => !BOOKKEEPING_KEY.test(key));
  if (!keys.length) return new Map();
  const kinds = new Map(keys.map((key) => [key, { reason: "ttl_or_lease" }]));
  const [changes, keysByLease] = [[], new Map()];
  const showReading = () =>
    onProgress(
      `Reading the keys that expire: ${formatNumber(changes.length)} of ${formatNumber(keys.length)}.`,
    );
  showReading();
  for await (const page of fetchChanges(plan, keys, fetchDiffPage)) {
    for (const { key, before, after } of page) {
      const leases = [before?.lease, after?.lease].filter(Boolean);
      if (!kinds.has(key) || !leases.length) continue;
      for (const lease of leases) keysByLease.set(lease, (keysByLease.get(lease) ?? new Set()).add(key));
      const isSame = describeContent(before) === describeContent(after);
      changes.push({ key, leases, isSame, hasOldValue: Boolean(before), exists: Boolean(after) });
    }
    showReading();
  }
  const unchecked = [];
  for (const { key, isSame, ...states } of changes) {
    if (isSame) kinds.set(key, { reason: "same" });
    else if (states.leases.some((lease) => keysByLease.get(lease).size > 1))
      kinds.set(key, { reason: "leased" });
    else unchecked.push([key, Object.assign(kinds.get(key), states)]);
  }
  const checked = unchecked.slice(0, MAX_CHECKED_KEYS);
  let count = 0;
  await forEachInParallel(checked, async ([key, kind]) => {
    // For example, the user may not read the lease.
    kind.reason = await checkLeases(key, kind).catch(() => "ttl_or_lease");
    onProgress(`Telling TTLs from leases: ${++count} of ${checked.length}.`);
  });
  return kinds;
}

/** Return whether to offer the old value of a key, given its entry from `classifyLeasedKeys`. */
export const mayBringBack = (kind) => Boolean(kind?.hasOldValue) && kind.reason !== "leased";

/** Resolve to whether a key had a TTL. Check that now if the preview hasn't. */
async function hadTtl(key, kind) {
  if (kind.reason === "ttl_or_lease") kind.reason = await checkLeases(key, kind);
  return kind.reason === "ttl";
}

async function checkLeases(key, { leases, exists }) {
  const orNull = (error) => (error.status === 404 ? null : Promise.reject(error));
  const item = exists && (await read(keyPath(key), { format: "json" }).catch(orNull));
  if (item?.lease && !item.ttl_ms) return "leased";
  for (const lease of leases)
    if (lease !== item?.lease && (await read(`/v1/leases/${percentEncode(lease)}`).catch(orNull)))
      return "leased";
  return "ttl";
}

/** Write the old value of a `change`. Resolve to false if the key has changed since the preview. */
async function writeOldValue({ key, before, after }, kind, ttl) {
  const item = { mod_revision: after?.mod_revision ?? 0, content_type: before.content_type, ttl };
  try {
    await saveKey(key, item, toUint8Array(getBytesField(before, "value")));
  } catch (error) {
    if (error.code !== "condition_failed") throw error;
    return false;
  }
  Object.assign(kind, { hasOldValue: false, isBack: true });
  return true;
}

const requiredTtlField = () =>
  field("TTL", h("input", { name: "ttl", required: "", pattern: ".*\\S.*", placeholder: "24h" }));

/** Offer to write the value that `key` had at the plan's target. Resolve to a message if that is done. */
export async function offerOldValue(key, plan, fetchDiffPage) {
  const kind = plan.leasedKeys.get(key);
  if (!(await hadTtl(key, kind)))
    throw new Error(`${displayBytes(key)} belongs to a lease. Only its program can write it again.`);
  const [change] = (await fetchChanges(plan, [key], fetchDiffPage).next()).value;
  const { before, after } = change ?? {};
  if (!before) throw new Error(`The old value of ${displayBytes(key)} is no longer kept.`);
  async function save({ ttl }) {
    if (!(await writeOldValue(change, kind, ttl)))
      throw new Error("Not saved: this key has changed since the preview. Preview the rollback again.");
    return `${displayBytes(key)} has its old value, ${ttl ? `with a TTL of ${ttl}` : "without a TTL"}.`;
  }
  const expiry = before.lease ? "The history doesn't have its TTL." : "It had no TTL, and won't expire.";
  return formDialog(
    `${after ? "Replace" : "New key"} ${displayBytes(key)}`,
    [mutedText(`It gets this old value. ${expiry}`), valueBlock(formatValue(getBytesField(before, "value")))],
    after ? "Replace" : "Create",
    Boolean(before.lease) && requiredTtlField(),
    save,
  );
}

/** Return the plan's keys that may have had a TTL, and no longer exist. */
export const listDeletedKeys = (plan) =>
  [...plan.leasedKeys].filter(([, kind]) => mayBringBack(kind) && !kind.exists).map(([key]) => key);

/** Offer to create all keys of `listDeletedKeys` again. Resolve to a message if that is done. */
export async function offerAllDeletedKeys(plan, fetchDiffPage, onProgress) {
  const keys = listDeletedKeys(plan);
  const ttl = await formDialog(
    `Create ${formatCount(keys.length, "key")} again?`,
    h(
      "p",
      {},
      "They get their old values, and this TTL. That includes the keys that have expired, or were deleted on purpose, such as the logins of users who have signed out.",
    ),
    "Create all",
    requiredTtlField(),
    ({ ttl }) => ttl,
  );
  if (!ttl) return;
  const wanted = new Set(keys);
  let created = 0;
  const showProgress = () =>
    onProgress(`Creating: ${formatNumber(created)} of ${formatNumber(keys.length)}. Keep this page open.`);
  showProgress();
  try {
    for await (const page of fetchChanges(plan, keys, fetchDiffPage))
      await forEachInParallel(
        page.filter(({ key, before }) => wanted.has(key) && before),
        async (change) => {
          const kind = plan.leasedKeys.get(change.key);
          if ((await hadTtl(change.key, kind)) && (await writeOldValue(change, kind, ttl))) created++;
          showProgress();
        },
      );
  } catch (error) {
    throw new Error(
      `Stopped after ${formatCount(created, "key")}. It is safe to repeat this. ${error.message}`,
    );
  }
  const summary = `Created ${formatCount(created, "key")} again, with a TTL of ${ttl}.`;
  if (created === keys.length) return summary;
  return notice("warn", `${summary} The others exist again, belong to a lease, or are no longer kept.`);
}
