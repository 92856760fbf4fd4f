// What the page knows about the nodes' logs, and which indexes are worth showing. All functions are pure.
//
// A log is {lastIndex, commitIndex, termStarts}. `termStarts` holds [index, term] of the first known entry of
// each term, oldest first. The terms of earlier entries are unknown.

const MAX_TERM_STARTS = 64;
const MIN_NEWEST_ENTRIES = 3;

/** Return the log in a node's status. Keep the terms from its `previous` log that it has compacted since. */
export function parseLog({ last_index, commit_index, term_starts = [] }, previous) {
  // Logs with entries of the same term agree on all entries before them (the Log Matching property).
  const [oldest, ...newer] = term_starts;
  const earlier = previous?.termStarts ?? [];
  const shared = earlier.findIndex(([index, term]) => term === oldest?.[1] && index <= oldest[0]);
  const termStarts = shared < 0 ? term_starts : [...earlier.slice(0, shared + 1), ...newer];
  return {
    lastIndex: last_index ?? commit_index,
    commitIndex: commit_index,
    termStarts: termStarts.slice(-MAX_TERM_STARTS),
  };
}

/** Return the log whose entries, from index 1 on, have these `terms`. */
export const logFromTerms = (terms, commitIndex) => ({
  lastIndex: terms.length,
  commitIndex,
  termStarts: terms.flatMap((term, offset) => (term === terms[offset - 1] ? [] : [[offset + 1, term]])),
});

/**
 * Return the leader's `log`, advanced to what the logs of its term's followers prove about it.
 *
 * Nodes are polled at different moments, but the leader knew of every commit before they did. It also had every
 * entry of its own term first. A longer log that ends in an earlier term proves nothing beyond its commit index.
 */
export function catchUpWithFollowers(log, term, followerLogs) {
  const commitIndex = Math.max(log.commitIndex, ...followerLogs.map((other) => other.commitIndex));
  const copies = followerLogs.filter((other) => other.termStarts.at(-1)?.[1] === term);
  const lastIndex = Math.max(log.lastIndex, commitIndex, ...copies.map((other) => other.lastIndex));
  return { ...log, commitIndex, lastIndex };
}

/** Return the term of the entry at `index`, or undefined if it is unknown. */
export const termAt = (log, index) => log.termStarts.findLast(([start]) => start <= index)?.[1];

/**
 * Return the index from which the entries of `log` are certain to be replaced, or undefined.
 *
 * Only a committed entry in one of `logs` proves that. A leader's uncommitted entry may itself be replaced.
 */
export function findConflict(log, logs) {
  const termChanges = logs.flatMap(({ termStarts }) => termStarts.map(([index]) => index));
  const isConflict = (index) =>
    logs.some((other) => {
      const committedTerm = termAt(other, Math.min(index, other.commitIndex));
      const term = termAt(log, index);
      // Terms never decrease along a log. Comparisons with an unknown term are false.
      return committedTerm > term || (index <= other.commitIndex && committedTerm < term);
    });
  return [log.commitIndex + 1, ...termChanges]
    .filter((index) => index > log.commitIndex && index <= log.lastIndex)
    .sort((a, b) => a - b)
    .find(isConflict);
}

/** Return at most `count` columns as {first, last}: a single index, or a range of indexes that is elided. */
export function chooseColumns(logs, count) {
  const newest = Math.max(0, ...logs.map((log) => log.lastIndex));
  const recent = Array.from({ length: count }, (_, offset) => newest - offset);
  const conflicts = logs.map((log) => findConflict(log, logs)).filter(Boolean);
  const termStart = Math.max(0, ...logs.map((log) => log.termStarts.at(-1)?.[0] ?? 0));
  const byImportance = [
    newest,
    ...conflicts,
    ...recent.slice(0, MIN_NEWEST_ENTRIES),
    ...conflicts.map((index) => index - 1),
    ...logs.map((log) => log.lastIndex).sort((a, b) => a - b),
    Math.max(0, ...logs.map((log) => log.commitIndex)),
    termStart,
    termStart - 1,
    ...recent,
  ];
  const chosen = [];
  for (const index of new Set(byImportance))
    if (index > 0 && toColumns([...chosen, index]).length <= count) chosen.push(index);
  return toColumns(chosen);
}

function toColumns(indexes) {
  const columns = [];
  for (const index of indexes.toSorted((a, b) => a - b)) {
    const next = columns.at(-1)?.last + 1;
    if (next < index) columns.push({ first: next, last: index - 1 });
    columns.push({ first: index, last: index });
  }
  return columns;
}
