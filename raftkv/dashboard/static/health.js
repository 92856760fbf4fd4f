// The health banner at the top of the page: whether the cluster works, what is wrong, and how to fix it.
//
// tests/system/dashboard/test_verdicts.py checks that it agrees with `raftkv status` (protocol/diagnosis.py).

import { formatCount, h, notice } from "./dom.js";
import { cluster } from "./model.js";
import { findPeersRejectingData } from "./rejections.js";
import { formatMilliseconds, formatTime } from "./times.js";

// How long the banner mentions a failover.
const RECENT_FAILOVER_MS = 60_000;
// How long the playground's nodes may take to recover from a repaired fault before the banner gives advice.
const RECOVERY_TIMEOUT_MS = 60_000;
// The warnings that an injected fault can cause.
const FAULT_CONDITION = /(disk_slow|disk_full|repairing|replication_paused|catching_up)$/;
const SEE_STATUS = "For the steps, run raftkv status with all nodes in --endpoints.";

const isRecentlyRepaired = () => Date.now() - cluster.faults?.repairedAt < RECOVERY_TIMEOUT_MS;
const formatList = (names) => new Intl.ListFormat("en").format(names);
const formatNames = (nodes) => formatList(nodes.map((node) => node.name));

export function healthBanner() {
  const { verdict, tone, title, details } = assessHealth();
  const warnings = collectWarnings(verdict);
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
function collectWarnings(verdict) {
  const nodes = [...cluster.nodes, cluster.leader].filter((node) => node?.isUp);
  // An idle node still warns after the playground has repaired its slow disk, until its next fsync.
  const isOutdated = (condition) => isRecentlyRepaired() && condition.endsWith("/disk_slow");
  // The banner explains these rejections. Those by an outdated member would blame the healthy nodes.
  const isExplained = (condition) =>
    ["replaced", "two_clusters"].includes(verdict)
      ? condition.includes("/rejected_by/")
      : findPeersRejectingData(cluster.leader).some((peer) => condition.endsWith(`/rejected_by/${peer}`));
  return Object.entries(Object.assign({}, ...nodes.map((node) => node.warnings)))
    .filter(([condition]) => !isOutdated(condition) && !isExplained(condition))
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

/** `verdict` is a value of `Verdict` in protocol/diagnosis.py. */
const assessment = (verdict, tone, title, ...details) => ({ verdict, tone, title, details });

/** Return the verdict and the banner's content. */
export const assessHealth = () =>
  assessConnection() ?? assessReplacement() ?? assessQuorum() ?? assessReplication();

/** Return null if the page has a member's current report. */
function assessConnection() {
  const { nodes, failure, lastResponseAt } = cluster;
  if (failure?.code === "wrong_cluster")
    return assessment(
      "no_response",
      "bad",
      "Another cluster has this address now.",
      "Reload the page to see it.",
    );
  const staleText = `Everything here is stale: it is from ${formatTime(lastResponseAt)}.`;
  if (failure?.code === "user_limit")
    return assessment(
      "no_response",
      "warn",
      "You are over your request limit.",
      `${failure.message} Your other pages and programs count, too. The page keeps trying.`,
      lastResponseAt > 0 && staleText,
    );
  if (failure?.code && lastResponseAt)
    return assessment(
      "no_response",
      "bad",
      "The nodes refuse this page's requests.",
      failure.message,
      staleText,
    );
  if (failure && lastResponseAt) {
    return assessment(
      "no_response",
      "bad",
      "No node responds.",
      `${staleText} Check your connection, and whether the nodes are running. The page keeps trying.`,
      [
        "Or open the page of another node:",
        cluster.urls.map((url) => [" ", h("a", { href: `${url}/ui` }, new URL(url).host)]),
      ],
    );
  }
  if (nodes.length) return null;
  if (cluster.user)
    return assessment("no_member_responds", "", "This node is waiting to be added to a cluster.");
  return assessment("no_response", "", "Connecting …", failure?.status && failure.message);
}

/** Return null unless another cluster has replaced this one, or responds at a member's address. */
function assessReplacement() {
  const fenced = cluster.nodes.filter((node) => node.state === "fenced");
  const foreign = formatNames(cluster.nodes.filter((node) => node.isInOtherCluster));
  if (fenced.length)
    return assessment(
      foreign ? "two_clusters" : "replaced",
      "bad",
      `raftkv recover has replaced this cluster, so ${formatNames(fenced)} stopped serving.`,
      "Stop the old nodes, and move their data aside: it may hold writes that the new cluster lacks. Then join the new cluster.",
      `Or, if the recovery was a mistake, stop ${foreign || "the recovered node"} and all that have joined it, and restart the old nodes with their data from before the recovery. That loses the new cluster's writes. ${SEE_STATUS}`,
    );
  if (!foreign) return null;
  return assessment(
    "two_clusters",
    "bad",
    `Another cluster responds in place of ${foreign}.`,
    `The two clusters don't see each other's writes. ${SEE_STATUS}`,
  );
}

/** Return null if a majority of the voters runs with its data. */
function assessQuorum() {
  const { lost, possiblyAhead, reporter, survivor } = cluster.rejections;
  const intact = cluster.nodes.filter(({ name }) => !lost.includes(name));
  const running = intact.filter((node) => node.isUp);
  const missingCount = countMissingVoters(running);
  if (!missingCount) return null;
  if (possiblyAhead.length)
    return assessment(
      "member_outdated",
      "bad",
      `No leader is known: ${reporter} rejects the data of ${formatList(possiblyAhead)}, which may be newer than its own.`,
      `If they have a leader, ${reporter} is outdated: keep its data, and replace it. ${SEE_STATUS}`,
    );
  if (countMissingVoters(intact)) {
    const unknown = intact.filter((node) => !node.isUp || node.via);
    return assessment(
      "majority_lost",
      "bad",
      `No quorum: too many voters have lost their data (${formatList(lost)}).`,
      `If that data still exists, start them with it. Otherwise, restore a backup${survivor ? `, or recover from ${survivor}` : ""}. That can lose writes. ${SEE_STATUS}`,
      unknown.length && `No report from ${formatNames(unknown)}, which may be ahead.`,
    );
  }
  const voters = cluster.nodes.filter((node) => node.votes);
  const down = intact.filter((node) => node.votes && !node.isUp);
  const upCount = running.filter((node) => node.votes).length;
  return assessment(
    "too_few_voters",
    "bad",
    `No quorum: ${upCount} of ${voters.length} nodes can be reached, and ${upCount + missingCount} are needed.`,
    [
      "Writes and linearizable reads are rejected here. Keys on this page may be stale.",
      !countMissingVoters(down) && !cluster.faults && " The other nodes may still be running, with a quorum.",
    ],
    `Start or reconnect ${missingCount} of these nodes: ${formatNames(down)}. The cluster then recovers automatically. Only if their data is permanently lost, see raftkv recover --help.`,
  );
}

/** Return how many more voters `nodes` need for a quorum. */
function countMissingVoters(nodes) {
  const countMissing = (names) =>
    Math.floor(names.length / 2) + 1 - nodes.filter(({ name }) => names.includes(name)).length;
  return Math.max(0, ...cluster.voterSets.map(countMissing));
}

/** Return the links among `nodes` that either end reports as down. */
const findBrokenLinks = (nodes) =>
  nodes.flatMap((node) =>
    nodes
      .filter(
        ({ name, unheard }) =>
          node.name < name && (unheard.includes(node.name) || node.unheard.includes(name)),
      )
      .map(({ name }) => `${node.name}–${name}`),
  );

/** Assess a cluster in which a majority of the voters runs. */
function assessReplication() {
  const { nodes, leader, working, spareVoters, spareWriters, rejections } = cluster;
  const rejected = [
    ...rejections.lost,
    ...(leader ? rejections.possiblyAhead : []),
    ...findPeersRejectingData(leader),
  ];
  const outdated = nodes.filter((node) => rejected.includes(node.name) && !working.includes(node));
  const running = nodes.filter((node) => node.isUp && !outdated.includes(node));
  const unreachable = nodes.filter((node) => !node.isUp && !outdated.includes(node));
  // An outdated member has no links, but the network isn't at fault.
  const sides = outdated.length ? [] : cluster.sides;
  const partitioned = running.filter((node) => node.votes && spareVoters >= 0 && !working.includes(node));
  const connected = running.filter((node) => !partitioned.includes(node));
  const brokenLinks = findBrokenLinks(connected);
  const command = unreachable.some((node) => node.votes) ? "replace" : "remove";
  const problems = [
    outdated.length &&
      `Empty or outdated data on ${formatNames(outdated)}: keep any data, and use raftkv member replace. ${SEE_STATUS}`,
    sides.length && describePartition(sides),
    unreachable.length && [
      `Start or reconnect ${formatNames(unreachable)}.`,
      spareVoters >= 0 &&
        !cluster.faults &&
        ` Its log may name the cause. If a node won't return, use raftkv member ${command}.`,
    ],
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
    return assessment(
      findBrokenLinks(running.filter((node) => node.votes)).length ? "links_broken" : "no_leader",
      "bad",
      leader ? "No leader has a majority." : "No leader.",
      "Writes wait for an election.",
      ...problems,
    );
  if (leader.log_stuck) {
    const title = `The log is stuck: ${leader.name} can't commit its entries.`;
    return assessment("log_stuck", "bad", title, "Writes time out.", ...problems);
  }
  const countVoters = (candidates) => candidates.filter((node) => node.votes).length;
  const writable = working.filter((node) => !node.disk_full);
  const missingDisks = countMissingVoters(writable);
  if (missingDisks) {
    const title = `Only ${countVoters(writable)} of ${countVoters(nodes)} nodes can write to disk, and ${countVoters(writable) + missingDisks} are needed.`;
    return assessment("writes_blocked", "bad", title, "Writes are rejected.", ...problems);
  }
  if (spareWriters < 0)
    return assessment("writes_blocked", "bad", "Writes wait until a node has caught up.", ...problems);

  let verdict = "healthy";
  if (outdated.length) verdict = "member_outdated";
  else if (sides.length || partitioned.length || brokenLinks.length) verdict = "links_broken";
  else if (unreachable.length) verdict = "member_down";
  else if (running.some((node) => node.disk_full || node.catchUp)) verdict = "member_behind";
  const nodeCount = sides.length
    ? `It reaches ${countVoters(connected)} of ${countVoters(nodes)} nodes.`
    : `${countVoters(running)} of ${countVoters(nodes)} nodes up.`;
  const title = `Leader ${leader.name}, term ${leader.term}. ${nodeCount}`;
  if (verdict === "healthy" && !problems.length) {
    const text = spareVoters
      ? `The cluster tolerates the loss of ${formatCount(spareVoters, "node")}.`
      : "Fault tolerance begins at three nodes.";
    return assessment(verdict, "good", title, !collectWarnings(verdict).length && text);
  }
  const tolerance = spareWriters
    ? `The cluster tolerates the loss of ${formatCount(spareWriters, brokenLinks.length ? "more follower" : "more node")}.`
    : "The cluster has no node to spare.";
  return assessment(verdict, "warn", `${title} ${tolerance}`, ...problems);
}
