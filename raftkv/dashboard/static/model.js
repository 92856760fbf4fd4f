// The page's model of the cluster state.
//
// The page polls every node directly, so it doesn't depend on any single node. If it can't reach a node, it
// uses the status that this node has sent to its peers.
//
// A "source" is a polled URL with its polling state. It is verified if it was passed to `connect`, or has
// responded as a node of this cluster. A "report" is a node's latest response to /v1/overview.

import { KEYSPACE_END, getBytesField } from "./bytes.js";
import { pollWhileVisible } from "./dom.js";
import { EventLog } from "./events.js";
import { send, servingNodeUrl, verifyClusterId } from "./http.js";
import { parseLog } from "./log.js";
import { findSides } from "./partition.js";
import { analyzeRejections } from "./rejections.js";
import { session } from "./session.js";

const POLL_INTERVAL_MS = 500;
const SILENCE_TIMEOUT_MS = 1500;
// How long the nodes' reports may disagree about a new term, because they are from different moments.
const NEW_TERM_GRACE_MS = 3000;
const REDRAW_DELAY_MS = 40;
export const CHART_WINDOW_S = 120; // one sample per second
const MAX_SAMPLE_INTERVAL_MS = 5000;

const changes = new EventTarget();
const isLoopback = (url) => /^(localhost|127\.|\[::1\])/.test(new URL(url).hostname);
// A node that enforces the user's limit is working, so its last report stands.
const isFailing = ({ failure }) => failure && failure.code !== "user_limit";
let sources, reports, previousCounters, redrawTimer;
// The last term whose leader all connected nodes followed, and since when a later term has been reported.
let agreement;

/**
 * The state that the views render. The less obvious fields:
 * - `working`: the leader, and the nodes that follow it and are connected to it.
 * - `spareVoters`: how many more voters may fail. Negative without a leader or quorum.
 * - `spareWriters`: the same, without the voters that are catching up or have a full disk.
 * - `voterSets`: the voters' names and, during joint consensus, the old voters' names.
 * - `rejections`: the members that were rejected for their data (see rejections.js).
 * - `sides`: the sides of a network partition (see partition.js), or [].
 * - `faults`: what the playground has injected, or null elsewhere: `states` ("killed" or "paused", by node
 *   name), `isCut(from, to)`, whether any fault `isActive`, and else when the last one was `repairedAt`.
 * - `urls`: the verified node URLs, healthiest first.
 * - `failure`: a polling error, if no node is delivering reports. `denied`: the same, if it is a 401 or 403.
 * - `failover`: the node names {from, to}, if the serving node is unreachable and another is used.
 */
export const cluster = {};

/** Reset all state, and start polling the nodes at `urls`. */
export function connect(urls) {
  sources = new Map(urls.map((url) => [url, { url, isVerified: true }]));
  reports = new Map();
  previousCounters = null;
  agreement = { term: Infinity, newTermSince: null };
  session.cluster = null;
  Object.assign(cluster, {
    nodes: [],
    voterSets: [],
    rejections: analyzeRejections([], []),
    sides: [],
    faults: null,
    leader: null,
    spareVoters: -1,
    spareWriters: -1,
    eventLog: new EventLog(),
    samples: [],
    urls,
  });
  Object.assign(cluster, {
    user: null,
    shards: null,
    denied: null,
    failure: null,
    lastResponseAt: 0,
    failover: null,
    silentGroups: [],
  });
  pollAll();
}

/** Discard the previous user's data, but keep the node URLs and the cluster id. */
export function reconnect() {
  const [unverified, clusterId] = [
    [...sources.values()].filter((source) => !source.isVerified),
    session.cluster,
  ];
  connect([...sources.values()].filter((source) => source.isVerified).map((source) => source.url));
  for (const { url, node } of unverified) sources.set(url, { url, node });
  session.cluster = clusterId;
  pollAll();
}

/** Call `draw` now and whenever the state may have changed, until `signal` aborts. */
export function subscribe(signal, draw) {
  changes.addEventListener("change", draw, { signal });
  draw();
}

/** Redraw after a short delay, so that nodes whose responses arrive slightly later don't appear to lag. */
export function scheduleRedraw() {
  redrawTimer ??= setTimeout(() => {
    redrawTimer = null;
    updateClusterState();
    changes.dispatchEvent(new Event("change"));
  }, REDRAW_DELAY_MS);
}

/** Return the key ranges, as [start, end], in which the user may perform `action`. */
export const permittedRanges = (action) =>
  cluster.user.permissions[action].map((range) => [
    getBytesField(range, "start"),
    getBytesField(range, "end") ?? KEYSPACE_END,
  ]);

/** Return whether the user may perform `action` on the range [start, end), or on the single key `start`. */
export const hasPermission = (action, start, end = `${start}\0`) =>
  permittedRanges(action).some(([from, to]) => from <= (start || "\0") && end <= to);

export const mayReadAll = () => hasPermission("read", "", KEYSPACE_END);

/** Yield the node URLs to try, healthiest first. Nodes that haven't responded yet come last. */
export async function* nodeUrls() {
  const { urls } = cluster;
  yield* urls;
  for (const source of sources.values()) {
    if (urls.includes(source.url)) continue;
    if (!source.isVerified) await poll(source);
    if (source.isVerified) yield source.url;
  }
}

export function pollAll() {
  // Polling pauses until the user signs in.
  if (cluster.denied) return;
  for (const source of sources.values()) if (!source.isBusy) poll(source);
}

async function poll(source) {
  const hasGap = !(Date.now() - source.at < 3000);
  let report = null;
  let sentAt;
  source.isBusy = true;
  try {
    const signal = AbortSignal.timeout(SILENCE_TIMEOUT_MS + 2 * (source.latencyMs ?? 4000));
    if (!source.isVerified) await verifyClusterId(source.url, signal);
    sentAt = Date.now();
    report = await (await send(`${source.url}/v1/overview?all_events=${hasGap}`, { signal })).json();
    source.latencyMs = Date.now() - sentAt;
  } catch (error) {
    source.failure = Object.assign(error, { url: source.url });
    // The connection may just be slow, so use the long default timeout for the next poll.
    source.latencyMs = null;
  }
  source.isBusy = false;
  if (sources.get(source.url) !== source) return;
  if (report) recordReport(source, report, sentAt);
  scheduleRedraw();
}

function recordReport(source, report, sentAt) {
  const at = Date.now();
  Object.assign(source, { at, failure: null, isVerified: true, node: report.node });
  const log = parseLog(report, reports.get(report.node)?.log);
  reports.set(report.node, { ...report, at, source, log });
  Object.assign(cluster, { user: report.user, group: report.group, lastResponseAt: at });
  session.cluster = report.cluster_id;
  cluster.eventLog.add(report, sentAt, at);
  for (const { node, url } of report.peers) {
    // NB: a remote node's loopback address points to an unrelated program on the browser's machine, which
    // must not receive the user's credentials.
    const isUsable = url && (isLoopback(location.href) || !isLoopback(url));
    const isKnown = sources.has(url) || [...sources.values()].some((other) => other.node === node);
    if (isUsable && !isKnown) sources.set(url, { url, node });
  }
  if (report.shards_version > (cluster.shards?.version ?? 0)) loadShards(source);
}

async function loadShards(source) {
  const shards = await send(`${source.url}/v1/shards`).then(
    (response) => response.json(),
    () => null,
  );
  if (shards && sources.get(source.url) === source) cluster.shards = shards;
}

/** Check the other groups' availability through a node, because the page may not contact them directly. */
async function checkGroups() {
  const { shards, urls, denied } = cluster;
  if (!shards || denied) return;
  const overview = await send(`${urls[0]}/v1/overview?groups=true`)
    .then((response) => response.json())
    .catch(() => null);
  if (overview && cluster.shards) cluster.silentGroups = overview.silent_groups;
}

/** Recompute `cluster` from the latest reports. */
function updateClusterState() {
  const allReports = [...reports.values()].sort(
    (a, b) => b.commit_index - a.commit_index || b.knows_members - a.knows_members,
  );
  const liveReports = allReports.filter(
    (report) => !isFailing(report.source) && cluster.lastResponseAt - report.at < 2 * SILENCE_TIMEOUT_MS,
  );
  const failures = [...sources.values()].map((source) => source.failure).filter(Boolean);
  cluster.failure = liveReports.some((report) => !report.source.failure)
    ? null
    : (failures.find((failure) => failure.status) ?? failures[0]);
  cluster.denied = [401, 403].includes(cluster.failure?.status) ? cluster.failure : null;
  if (!allReports.length) return;

  const { voters, outgoing, knows_members } = allReports[0];
  const members = knows_members === false ? [] : allReports[0].members;
  const nodes = members.toSorted().map((name) => buildNodeState(name, liveReports));
  for (const node of nodes) {
    node.votes = voters.includes(node.name) || outgoing.includes(node.name);
    node.log = findLatestLog(node);
    node.state = !node.isUp ? "unreachable" : node.votes || node.role === "fenced" ? node.role : "learner";
    // If peers reach the member, its URL just leads elsewhere from this browser, as with a tunnel.
    node.isInOtherCluster =
      !node.isUp &&
      failures.some(({ code, url }) => code === "wrong_cluster" && sources.get(url).node === node.name);
  }
  const leader = nodes.filter((node) => node.state === "leader").sort((a, b) => b.term - a.term)[0];
  // NB: nodes respond at different times, so a follower's report may be ahead of the leader's.
  const { last_applied } = leader ?? allReports[0];
  for (const node of nodes) {
    node.lag = node.last_applied == null ? null : Math.max(0, last_applied - node.last_applied);
    if (node.state === "leader" && node !== leader) node.state = "deposed";
    node.catchUp = node.isUp ? leader?.catching_up?.[node.name] : undefined;
  }
  const voterSets = outgoing.length ? [voters, outgoing] : [voters];
  const sides = findCurrentSides(nodes, voterSets);
  const leaderSide = sides.find((side) => side.names.includes(leader?.name))?.names ?? members;
  const connected = nodes.filter(
    ({ name, isUp }) => isUp && leader && leaderSide.includes(name) && !leader.unheard.includes(name),
  );
  const following = connected.filter((node) => node.leader === leader.name);
  const isSettling = isNewTermSettling(nodes, following.length === connected.length && leader);
  // In a handover, the old leader may report that it has stepped down before the new one reports its election.
  const isOldLeaderUp = nodes.some(({ name, isUp }) => isUp && name === cluster.leader?.name);
  if (isSettling && !leader && isOldLeaderUp && !sides.length) return;
  const working = isSettling ? connected : following;
  const countBeyondMajority = (available, names) =>
    available.filter((node) => names.includes(node.name)).length - Math.floor(names.length / 2) - 1;
  const countSpare = (available) =>
    Math.min(...voterSets.map((names) => countBeyondMajority(available, names)));
  const spareVoters = countSpare(working);
  const spareWriters = countSpare(working.filter((node) => !node.catchUp && !node.disk_full));
  const rank = (source) =>
    source.failure || !source.at ? 2 : working.some((node) => node.name === source.node) ? 0 : 1;
  for (const [url, { node, failure }] of sources)
    if (failure && node && !members.includes(node)) sources.delete(url);
  // A new member may take a removed member's name, but it doesn't have its log.
  for (const report of allReports) if (!members.includes(report.node)) report.log = null;
  const rankedSources = [...sources.values()]
    .filter((source) => source.isVerified)
    .sort((a, b) => rank(a) - rank(b));
  const servingSource = sources.get(servingNodeUrl);
  const failover =
    servingSource && isFailing(servingSource) && liveReports.length
      ? { from: servingSource.node, to: rankedSources[0].node }
      : null;
  Object.assign(cluster, {
    nodes,
    leader,
    voterSets,
    rejections: analyzeRejections(liveReports, members.toSorted(), leader?.name),
    sides,
    working,
    spareVoters,
    spareWriters,
    failover,
    urls: rankedSources.map((source) => source.url),
  });
  recordSample(liveReports);
}

/**
 * Return whether a term has just begun, so that some reports may predate it.
 *
 * `agreedLeader` is the leader if all nodes that are connected to it follow it.
 */
function isNewTermSettling(nodes, agreedLeader) {
  if (agreedLeader) agreement = { term: agreedLeader.term, newTermSince: null };
  else if (nodes.some(({ isUp, term }) => isUp && term > agreement.term))
    agreement.newTermSince ??= Date.now();
  return agreement.newTermSince !== null && Date.now() - agreement.newTermSince < NEW_TERM_GRACE_MS;
}

/** Return the sides among the nodes that are up. The page can't know on which side the others are. */
function findCurrentSides(nodes, voterSets) {
  // A fenced node closes its links, although the network works.
  if (nodes.some((node) => node.state === "fenced")) return [];
  const { faults } = cluster;
  const running = new Map(
    nodes.filter(({ name, isUp }) => isUp && !faults?.states[name]).map((node) => [node.name, node]),
  );
  function isLinked(from, to) {
    if (faults) return !faults.isCut(from, to);
    const { peers, silent } = running.get(to);
    // If the page reaches neither node, their link may work.
    if (!peers && !running.get(from).peers) return true;
    const peer = peers?.find(({ node }) => node === from);
    // A peer that has just connected hasn't sent its status yet.
    return peer && (peer.age_ms === null ? peer.connected : !silent.includes(from));
  }
  return findSides([...running.keys()], isLinked, voterSets);
}

/** Return a node's log, or null. Peers don't know its terms, so its own report wins unless it is outdated. */
function findLatestLog(node) {
  const report = reports.get(node.name);
  if (report && !(node.at - report.at > 2 * SILENCE_TIMEOUT_MS)) return report.log;
  return node.commit_index == null ? null : parseLog(node);
}

/** Return a member's state from its own report, or else from its peers' reports. */
function buildNodeState(name, liveReports) {
  const directReport = reports.get(name);
  const isSilent = (peer) => peer.age_ms === null || peer.age_ms >= SILENCE_TIMEOUT_MS;
  const isReachable = (peer) => peer.connected && !isSilent(peer);
  // A node that has lost its data doesn't count as the member of the same name.
  if (liveReports.includes(directReport) && directReport.knows_members !== false) {
    return {
      ...directReport,
      name,
      isUp: true,
      // `unheard`: peers whose link is broken in either direction. `silent`: peers from which nothing
      // arrives.
      unheard: directReport.peers.filter((peer) => !isReachable(peer)).map((peer) => peer.node),
      silent: directReport.peers.filter(isSilent).map((peer) => peer.node),
    };
  }
  const [indirectReport] = liveReports
    // Nodes that have lost their data accept each other as members.
    .filter((reporter) => reporter.knows_members !== false)
    .flatMap((reporter) =>
      reporter.peers
        .filter((peer) => peer.node === name)
        .map((peer) => ({ ...peer, via: reporter.node, at: reporter.at - (peer.age_ms ?? reporter.at) })),
    )
    .sort((a, b) => isReachable(b) - isReachable(a) || b.at - a.at);
  const previousState = cluster.nodes.find((node) => node.name === name);
  const isUp = Boolean(indirectReport && isReachable(indirectReport));
  return {
    ...(isUp ? indirectReport : (previousState ?? indirectReport)),
    name,
    isUp,
    unheard: [],
    silent: [],
  };
}

/**
 * Record a chart sample, about once per second.
 *
 * The write rate is derived from the revision. The latency is averaged across nodes, because each node
 * measures only the writes that it receives. A value is null if it wasn't measured.
 */
function recordSample(liveReports) {
  const at = liveReports.length ? cluster.lastResponseAt : Date.now();
  if (previousCounters && at - previousCounters.at < 950) return;
  const deltas = (name) =>
    liveReports.map((report) =>
      Math.max(
        0,
        report[name] -
          (previousCounters.liveReports.find((previous) => previous.node === report.node) ?? report)[name],
      ),
    );
  const totalDelta = (name) => deltas(name).reduce((sum, delta) => sum + delta, 0);
  const revision = Math.max(previousCounters?.revision ?? 0, ...liveReports.map((report) => report.revision));
  if (previousCounters) {
    const intervalMs = at - previousCounters.at;
    // After an outage, or while the page was hidden, the counters don't say when the writes happened.
    const isMeasured =
      liveReports.length && previousCounters.liveReports.length && intervalMs <= MAX_SAMPLE_INTERVAL_MS;
    const commits = totalDelta("commits");
    const writes = isMeasured ? ((revision - previousCounters.revision) * 1000) / intervalMs : null;
    const latency = isMeasured && commits ? (totalDelta("commit_s") * 1000) / commits : null;
    cluster.samples = [...cluster.samples, { at, writes, latency }].filter(
      (sample) => at - sample.at < CHART_WINDOW_S * 1000,
    );
  }
  previousCounters = { at, liveReports, revision };
}

connect([]);
pollWhileVisible(POLL_INTERVAL_MS, null, pollAll);
pollWhileVisible(4 * POLL_INTERVAL_MS, null, checkGroups);
