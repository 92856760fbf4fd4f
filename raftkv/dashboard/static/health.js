// The health banner at the top of the page: whether the cluster works, what is wrong, and how to fix it.

import { formatCount, h, notice } from "./dom.js";
import { cluster } from "./model.js";
import { formatMilliseconds } from "./times.js";

// How long the banner mentions a failover.
const RECENT_FAILOVER_MS = 60_000;
// How long the playground's nodes may take to recover from a repaired fault before the banner gives advice.
const RECOVERY_TIMEOUT_MS = 60_000;
// The warnings that an injected fault can cause.
const FAULT_CONDITION = /(disk_slow|disk_full|repairing|replication_paused|catching_up)$/;

const isRecentlyRepaired = () => Date.now() - cluster.faults?.repairedAt < RECOVERY_TIMEOUT_MS;
const formatList = (names) => new Intl.ListFormat("en").format(names);
const formatNames = (nodes) => formatList(nodes.map((node) => node.name));

export function healthBanner() {
  const [tone, title, ...details] = assessHealth();
  const warnings = collectWarnings();
  const isHealthy = tone === "good" && !warnings.length;
  if (!isHealthy && isRecovering(warnings))
    return notice(
      "",
      h("strong", {}, "All faults are repaired."),
      h("p", {}, "The nodes are recovering on their own."),
    );
  details.push(...warnings.map(({ text }) => text));
  if (tone !== "bad") details.push(describeRecentFailover());
  if (cluster.failover)
    details.push(
      `${cluster.failover.from}, which served this page, doesn't respond. The page now reads from ${cluster.failover.to}.`,
    );
  return notice(
    tone === "good" && warnings.length ? "warn" : tone,
    h("strong", {}, cluster.group && `Group ${cluster.group}: `, isHealthy && "Healthy. ", title),
    details.filter(Boolean).map((text) => h("p", {}, text)),
  );
}

/** Say how the current leader took over, or return null unless that was a recent failover. */
function describeRecentFailover() {
  const { leader, eventLog } = cluster;
  const election = eventLog.events.findLast(({ kind, term }) => kind === "elected" && term === leader?.term);
  if (!election || !eventLog.isFailover(election)) return null;
  if (Date.now() - election.browserAt > RECENT_FAILOVER_MS) return null;
  const { previous_leader, since_last_contact_ms } = election.failover;
  return `Failover: ${election.node} took over from ${previous_leader} in ${formatMilliseconds(since_last_contact_ms)}.`;
}

/**
 * Return the nodes' warnings, which `raftkv status` also shows (see server/warnings.py).
 *
 * If several nodes report the same condition, the leader's text takes precedence.
 */
function collectWarnings() {
  const nodes = [...cluster.nodes, cluster.leader].filter((node) => node?.isUp);
  // An idle node still warns after the playground has repaired its slow disk, until its next fsync.
  const isOutdated = (condition) => isRecentlyRepaired() && condition.endsWith("/disk_slow");
  return Object.entries(Object.assign({}, ...nodes.map((node) => node.warnings)))
    .filter(([condition]) => !isOutdated(condition))
    .map(([condition, text]) => ({ condition, text: `${text}.` }));
}

/** Return whether faults that the playground has just repaired can explain all problems. */
const isRecovering = (warnings) =>
  isRecentlyRepaired() &&
  warnings.every(({ condition }) => FAULT_CONDITION.test(condition)) &&
  cluster.silentGroups.every((group) => group === cluster.group);

/** Say which side of the partition has a majority, and what the other nodes can still do. */
function describePartition(sides) {
  const majority = sides.find((side) => side.hasMajority);
  const others = sides.filter((side) => side !== majority).flatMap((side) => side.names);
  const verdict = majority
    ? `the side of ${formatList(majority.names)} has the majority`
    : "no side has a majority";
  return `The network is split: ${verdict}. ${formatList(others.sort())} can serve stale reads, but can't commit writes.`;
}

/** Return the banner's content as [tone, title, ...details]. */
function assessHealth() {
  const { nodes, leader, sides, working, spareVoters, spareWriters, failure, lastResponseAt } = cluster;
  if (failure?.code === "wrong_cluster")
    return ["bad", "Another cluster has this address now.", "Reload the page to see it."];
  if (failure && lastResponseAt) {
    const staleText = `Everything here is stale: it is from ${new Date(lastResponseAt).toLocaleTimeString()}.`;
    return [
      "bad",
      "No node responds.",
      `${staleText} Check your connection, and whether the nodes are running. The page keeps trying.`,
      [
        "Or open the page of another node:",
        cluster.urls.map((url) => [" ", h("a", { href: `${url}/ui` }, new URL(url).host)]),
      ],
    ];
  }
  if (!nodes.length)
    return [
      "",
      cluster.user ? "This node is waiting to be added to a cluster." : "Connecting …",
      failure?.status && failure.message,
    ];

  const voters = nodes.filter((node) => node.votes);
  const unreachable = nodes.filter((node) => !node.isUp);
  const down = unreachable.filter((node) => node.votes);
  const [upCount, quorum] = [voters.length - down.length, Math.floor(voters.length / 2) + 1];
  if (upCount < quorum) {
    return [
      "bad",
      `No quorum: ${upCount} of ${voters.length} nodes can be reached, and ${quorum} are needed.`,
      [
        "Writes and linearizable reads are rejected here. Keys on this page may be stale.",
        down.length >= quorum && !cluster.faults && " The other nodes may still be running, with a quorum.",
      ],
      `Start or reconnect ${quorum - upCount} of these nodes: ${formatNames(down)}. The cluster then recovers automatically. Only if their data is permanently lost, see raftkv recover --help.`,
    ];
  }
  const partitioned = voters.filter((node) => node.isUp && spareVoters >= 0 && !working.includes(node));
  const diskFull = nodes.filter((node) => node.isUp && node.disk_full);
  const connected = voters.filter((node) => node.isUp && !partitioned.includes(node));
  const brokenLinks = connected.flatMap((node) =>
    connected
      .filter(
        ({ name, unheard }) =>
          node.name < name && (unheard.includes(node.name) || node.unheard.includes(name)),
      )
      .map(({ name }) => `${node.name}–${name}`),
  );
  const problems = [
    sides.length && describePartition(sides),
    unreachable.length && `Start or reconnect ${formatNames(unreachable)}.`,
    !sides.length &&
      partitioned.length &&
      `Partitioned from the leader: ${formatNames(partitioned)}. Check the links.`,
    !sides.length &&
      brokenLinks.length &&
      `Broken links: ${brokenLinks.join(", ")}. Until you repair them, an election may fail.`,
    ...cluster.silentGroups.map(
      (name) => `Group ${name} has no leader that responds: its keys are unavailable.`,
    ),
  ].filter(Boolean);
  if (spareVoters < 0)
    return [
      "bad",
      leader ? "No leader has a majority." : "No leader.",
      "Writes wait for an election.",
      ...problems,
    ];
  if (leader.log_stuck) {
    return [
      "bad",
      `The log is stuck: ${leader.name} can't commit its entries.`,
      "Writes time out.",
      ...problems,
    ];
  }
  const spareDisks = spareVoters - diskFull.filter((node) => node.votes && working.includes(node)).length;
  if (spareDisks < 0) {
    const text = `Only ${quorum + spareDisks} of ${voters.length} nodes can write to disk, and ${quorum} are needed.`;
    return ["bad", text, "Writes are rejected.", ...problems];
  }
  if (spareWriters < 0) return ["bad", "Writes wait until a node has caught up.", ...problems];
  const nodeCount = sides.length
    ? `It reaches ${connected.length} of ${voters.length} nodes.`
    : `${upCount} of ${voters.length} nodes up.`;
  const title = `Leader ${leader.name}, term ${leader.term}. ${nodeCount}`;
  if (!problems.length && !diskFull.length && !voters.some((node) => node.catchUp)) {
    const text = spareVoters
      ? `The cluster tolerates the loss of ${formatCount(spareVoters, "node")}.`
      : "Fault tolerance begins at three nodes.";
    return ["good", title, !collectWarnings().length && text];
  }
  const tolerance = spareWriters
    ? `The cluster tolerates the loss of ${formatCount(spareWriters, brokenLinks.length ? "more follower" : "more node")}.`
    : "The cluster has no node to spare.";
  return ["warn", `${title} ${tolerance}`, ...problems];
}
