// What the page knows about the cluster. It asks every node itself, so it needs no particular one. What it
// can't learn from a node, it takes from that node's reports to the others.

import { END, bytesOf } from "./bytes.js";
import { repeat } from "./dom.js";
import { EventLog } from "./events.js";
import { home, identify, send, session } from "./http.js";

const POLL_MS = 500;
const SILENT_MS = 1500;
const GATHER_MS = 40;
export const SAMPLES = 120; // one for each second

const changes = new EventTarget();
const isLocal = (url) => /^(localhost|127\.|\[::1\])/.test(new URL(url).hostname);
let sources, reports, counters, timer;

export const cluster = {};

/** Forgets everything, and begins with the nodes at `urls`. */
export function connect(urls) {
  sources = new Map(urls.map((url) => [url, { url, isNode: true }]));
  reports = new Map();
  counters = null;
  session.cluster = null;
  Object.assign(cluster, { nodes: [], leader: null, spare: -1, eventLog: new EventLog(), samples: [], urls });
  Object.assign(cluster, {
    user: null,
    shards: null,
    denied: null,
    failure: null,
    heardAt: 0,
    lost: null,
    silentGroups: [],
  });
  pollAll();
}

/** Forgets what the last user could see, but not where the nodes are. */
export function reconnect() {
  const [others, id] = [[...sources.values()].filter((each) => !each.isNode), session.cluster];
  connect([...sources.values()].filter((each) => each.isNode).map((each) => each.url));
  for (const { url, node } of others) sources.set(url, { url, node });
  session.cluster = id;
  pollAll();
}

/** Calls `draw` now, and whenever something may have changed. */
export function follow(signal, draw) {
  changes.addEventListener("change", draw, { signal });
  draw();
}

/** Redraws after a moment, so that nodes that respond later don't seem to lag behind the first. */
export function changed() {
  timer ??= setTimeout(() => {
    timer = null;
    summarize();
    changes.dispatchEvent(new Event("change"));
  }, GATHER_MS);
}

/** Returns the ranges of keys, [start, end], on which the user has `action`. */
export const permitted = (action) =>
  cluster.user.permissions[action].map((each) => [bytesOf(each, "start"), bytesOf(each, "end") ?? END]);

export const may = (action, start, end = `${start}\0`) =>
  permitted(action).some(([from, to]) => from <= (start || "\0") && end <= to);

/** Yields the URLs to send a request to, best first. Nodes that haven't responded yet come last. */
export async function* nodeUrls() {
  const { urls } = cluster;
  yield* urls;
  for (const source of sources.values()) {
    if (urls.includes(source.url)) continue;
    if (!source.isNode) await poll(source);
    if (source.isNode) yield source.url;
  }
}

function pollAll() {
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
    const signal = AbortSignal.timeout(SILENT_MS + 2 * (source.tookMs ?? 4000));
    if (!source.isNode) await identify(source.url, signal);
    sentAt = Date.now();
    report = await (await send(`${source.url}/v1/overview?all_events=${hasGap}`, { signal })).json();
    source.tookMs = Date.now() - sentAt;
  } catch (error) {
    source.failure = Object.assign(error, { url: source.url });
    // The connection may just be slow.
    source.tookMs = null;
  }
  source.isBusy = false;
  if (sources.get(source.url) !== source) return;
  if (report) accept(source, report, sentAt);
  changed();
}

function accept(source, report, sentAt) {
  const at = Date.now();
  Object.assign(source, { at, failure: null, isNode: true, node: report.node });
  reports.set(report.node, { ...report, at, source });
  Object.assign(cluster, { user: report.user, group: report.group, heardAt: at });
  session.cluster = report.cluster_id;
  cluster.eventLog.add(report, sentAt, at);
  for (const { node, url } of report.peers) {
    // NB: the loopback address of a node on another machine is some other program here. It gets no password.
    const isUsable = url && (isLocal(location.href) || !isLocal(url));
    const isKnown = sources.has(url) || [...sources.values()].some((each) => each.node === node);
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

/** Checks the other groups through a node, because the page may not ask them itself. */
async function checkGroups() {
  const { shards, urls, denied } = cluster;
  if (!shards || denied) return;
  const found = await send(`${urls[0]}/v1/overview?groups=true`)
    .then((response) => response.json())
    .catch(() => null);
  if (found && cluster.shards) cluster.silentGroups = found.silent_groups;
}

function summarize() {
  const all = [...reports.values()].sort((one, other) => other.commit_index - one.commit_index);
  const live = all.filter((each) => !each.source.failure && cluster.heardAt - each.at < 2 * SILENT_MS);
  const failures = [...sources.values()].map((each) => each.failure).filter(Boolean);
  cluster.failure = live.length ? null : (failures.find((each) => each.status) ?? failures[0]);
  cluster.denied = [401, 403].includes(cluster.failure?.status) ? cluster.failure : null;
  if (!all.length) return;

  const { voters, outgoing, commit_index, knows_members } = all[0];
  const members = knows_members === false ? [] : all[0].members;
  const nodes = members.toSorted().map((name) => nodeOf(name, live));
  for (const node of nodes) {
    node.votes = voters.includes(node.name) || outgoing.includes(node.name);
    node.lag = node.last_applied == null ? null : Math.max(0, commit_index - node.last_applied);
    node.state = !node.isUp ? "unreachable" : node.votes ? node.role : "learner";
  }
  const leader = nodes
    .filter((node) => node.state === "leader")
    .sort((one, other) => other.term - one.term)[0];
  const working = nodes.filter(
    (node) => node.isUp && leader && node.leader === leader.name && !leader.unheard.includes(node.name),
  );
  const spareOf = (names) =>
    working.filter((node) => names.includes(node.name)).length - Math.floor(names.length / 2) - 1;
  const spare = Math.min(spareOf(voters), outgoing.length ? spareOf(outgoing) : Infinity);
  const rank = (source) =>
    source.failure || !source.at ? 2 : working.some((node) => node.name === source.node) ? 0 : 1;
  for (const [url, { node, failure }] of sources)
    if (failure && node && !members.includes(node)) sources.delete(url);
  const best = [...sources.values()]
    .filter((each) => each.isNode)
    .sort((one, other) => rank(one) - rank(other));
  const own = sources.get(home);
  const lost = own?.failure && live.length ? { own: own.node, instead: best[0].node } : null;
  Object.assign(cluster, { nodes, leader, working, spare, lost, urls: best.map((each) => each.url) });
  sample(live);
}

function nodeOf(name, live) {
  const own = reports.get(name);
  const isSilent = (peer) => peer.age_ms === null || peer.age_ms >= SILENT_MS;
  const isHeard = (peer) => peer.connected && !isSilent(peer);
  // A node that has lost its data isn't the member with its name.
  if (live.includes(own) && own.knows_members !== false) {
    return {
      ...own,
      name,
      isUp: true,
      // A link is broken if either direction is. From a silent peer, nothing arrives.
      unheard: own.peers.filter((peer) => !isHeard(peer)).map((peer) => peer.node),
      silent: own.peers.filter(isSilent).map((peer) => peer.node),
    };
  }
  const [told] = live
    .flatMap((by) =>
      by.peers
        .filter((peer) => peer.node === name)
        .map((peer) => ({ ...peer, via: by.node, at: by.at - (peer.age_ms ?? by.at) })),
    )
    .sort((one, other) => isHeard(other) - isHeard(one) || other.at - one.at);
  const before = cluster.nodes.find((node) => node.name === name);
  const isUp = Boolean(told && isHeard(told));
  return { ...(isUp ? told : (before ?? told)), name, isUp, unheard: [], silent: [] };
}

/**
 * Adds a sample for the charts. Writes are counted by revisions. Each node measures the latency of the writes
 * that it has received.
 */
function sample(live) {
  const at = live.length ? cluster.heardAt : Date.now();
  if (counters && at - counters.at < 950) return;
  const growth = (name) =>
    live.map((now) =>
      Math.max(0, now[name] - (counters.live.find((old) => old.node === now.node) ?? now)[name]),
    );
  const total = (name) => growth(name).reduce((sum, each) => sum + each, 0);
  const revision = Math.max(counters?.revision ?? 0, ...live.map((each) => each.revision));
  if (counters) {
    const writes = live.length ? ((revision - counters.revision) * 1000) / (at - counters.at) : null;
    const latency = total("commits") ? (total("commit_s") * 1000) / total("commits") : null;
    cluster.samples = [...cluster.samples, { at, writes, latency }].filter(
      (each) => at - each.at < SAMPLES * 1000,
    );
  }
  counters = { at, live, revision };
}

connect([]);
repeat(POLL_MS, null, pollAll);
repeat(4 * POLL_MS, null, checkGroups);
