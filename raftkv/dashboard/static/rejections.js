// Finds the members that were rejected for their data directory, by the rules of protocol/diagnosis.py.

const hasData = (report) => report.knows_members !== false || report.repairing;
const byLogEnd = (a, b) => b.last_term - a.last_term || b.last_index - a.last_index;
const byNewestLog = (a, b) => byLogEnd(a, b) || (a.node < b.node ? -1 : 1);

/** Return the peers that reject a node's data directory, as opposed to its cluster id. */
export const findPeersRejectingData = (report) =>
  Object.entries(report?.rejected_by ?? {})
    .filter(([peer, reason]) => reason.startsWith(`${peer} rejects ${report.node}: `))
    .map(([peer]) => peer);

/**
 * Return these node names:
 * - `lost`: the members that run without their data.
 * - `possiblyAhead`: the members whose data `reporter` rejects, although it may be newer than its own.
 * - `survivor`: the best node to recover from, if any.
 */
export function analyzeRejections(reports, members, leaderName) {
  const withData = reports.filter(hasData).sort(byNewestLog);
  const newest = withData.find(({ node }) => node === leaderName) ?? withData[0];
  const lost = [];
  const possiblyAhead = [];
  for (const name of members) {
    // A member may run beside a rejected process that has its id.
    if (!newest || name === newest.node || newest.links?.[name]?.connected) continue;
    const data = newest.rejected_peers?.[name];
    const emptyReport = reports.find((report) => report.node === name && !hasData(report));
    const report = withData.find(({ node }) => node === name);
    // An outdated member rejects the newest data, so it helps with no quorum.
    const isOutdated =
      !leaderName && report && byLogEnd(report, newest) > 0 && findPeersRejectingData(newest).includes(name);
    if (data && data.last_index > (data.is_copy ? newest.last_index : 0)) possiblyAhead.push(name);
    else if (data || isOutdated || findPeersRejectingData(emptyReport).length) lost.push(name);
  }
  const survivor = withData.find(
    ({ node, repairing }) => members.includes(node) && !lost.includes(node) && !repairing,
  );
  return { lost, possiblyAhead, reporter: newest?.node, survivor: survivor?.node };
}
