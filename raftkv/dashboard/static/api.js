// Sends requests to a working node of the cluster, and retries them at the next node if that is safe.

import { queryOf } from "./bytes.js";
import { notice, number, sleep } from "./dom.js";
import { Failure, parse, send } from "./http.js";
import { cluster, nodeUrls } from "./model.js";

// A read that no node responds to is retried for this long.
const RETRY_MS = 10_000;

/**
 * Returns the path and the query of a request. Proxies and browsers may change an unusual key or name in a
 * path, so it is moved to the query. Each one must be a single, percent-encoded segment of `path`.
 */
function targetOf(path, query) {
  const isStable = (segment) => /^[\w.~-]*[\w~-]$/.test(segment);
  const segments = path.split("/").slice(2);
  if (segments.every(isStable)) return `${path}?${queryOf(query)}`;
  const isMoved = (segment) => segment === "-" || !isStable(segment);
  const names = segments.filter(isMoved).map((name) => `name=${name}`);
  const rest = segments.map((segment) => (isMoved(segment) ? "-" : segment));
  return `/v1/named/${rest.join("/")}?${names.join("&")}&${queryOf(query)}`;
}

export async function request(path, query = {}, options = {}) {
  let failure = new Failure({ detail: "No node is known" });
  for await (const url of nodeUrls()) {
    try {
      return await send(url + targetOf(path, query), options);
    } catch (error) {
      const hasLeft = !error.status || error.code === "shutting_down";
      const isFinal = error.status >= 400 && error.status < 500;
      if (failure.outcome !== "unknown" || isFinal) failure = error;
      if (!hasLeft || (error.outcome === "unknown" && !options.headers?.["Idempotency-Key"])) break;
    }
  }
  throw failure;
}

/** Reads a JSON document. Without a quorum, it comes from one node's copy: see `staleness`. */
export async function read(path, query = {}) {
  for (const deadline = Date.now() + RETRY_MS; ; await sleep(300)) {
    try {
      return await readOnce(path, query);
    } catch (error) {
      if (error.status !== 0 || Date.now() > deadline) throw error;
    }
  }
}

async function readOnce(path, query) {
  const stale = () =>
    request(path, { ...query, consistency: "stale", timeout: "2s" }).catch((error) =>
      Promise.reject(Object.assign(error, { isStale: true })),
    );
  const current = () => request(path, { ...query, timeout: "2s" }, { timeout: 3000 });
  const response = await (cluster.spare < 0
    ? stale()
    : current().catch((error) => (error.status >= 503 ? stale() : Promise.reject(error))));
  const [node, age] = ["Node", "Staleness-Ms"].map((name) => response.headers.get(`Raftkv-${name}`));
  return { ...parse(await response.text()), stale: age && { node, age } };
}

export const staleness = ({ stale }) =>
  stale &&
  notice(
    "warn",
    `Stale: this is the copy of ${stale.node}, which last heard from a leader ${number(stale.age / 1000)} s ago.`,
  );

/** Sends a write with an idempotency key, so that it is applied once even if a node fails meanwhile. */
export async function write(method, path, query, { body, headers } = {}) {
  const once = {
    ...headers,
    "Idempotency-Key": `ui-${crypto.getRandomValues(new Uint32Array(4)).join("-")}`,
  };
  return parse(await (await request(path, query, { method, body, headers: once })).text());
}

/** Passes on lists of events until `signal` aborts. It resumes on another node without losing any. */
export async function watch(prefix, signal, onEvents, onInterrupted) {
  const headers = { Accept: "application/x-ndjson" };
  while (!signal.aborted) {
    const moved = new AbortController();
    const [url] = cluster.urls;
    const checking = setInterval(() => cluster.urls[0] === url || moved.abort(), 500);
    try {
      const response = await request(
        "/v1/watch",
        { prefix },
        { headers, signal: AbortSignal.any([signal, moved.signal]) },
      );
      const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
      for (let rest = "", piece; !(piece = await reader.read()).done;) {
        const lines = (rest + piece.value).split("\n");
        rest = lines.pop();
        const events = lines.map(parse);
        for (const { id } of events) if (id) headers["Last-Event-ID"] = id;
        onEvents(events.filter(({ event }) => event === "put" || event === "delete"));
      }
    } catch (error) {
      if (error.status >= 400 && error.status < 500) throw error;
    } finally {
      clearInterval(checking);
    }
    onInterrupted();
    await sleep(300);
  }
}
