// REST API client: sends each request to a healthy node, and fails over to the next node when that is safe.
//
// No function here returns or throws once the user has signed out: see `makeCheckpoint`.

import { buildQuery } from "./bytes.js";
import { formatNumber, notice, sleep } from "./dom.js";
import { RequestError, parseJson, readJson, send } from "./http.js";
import { cluster, nodeUrls } from "./model.js";
import { makeCheckpoint } from "./session.js";

// How long to retry a read while no node responds, or the user is over their request limit.
const READ_RETRY_WINDOW_MS = 10_000;

/**
 * Return a request's path and query string.
 *
 * Proxies and browsers may rewrite unusual keys or names in a path, so these are moved to the query string.
 * Each key or name must be a single percent-encoded segment of `path`.
 */
function buildRequestTarget(path, query) {
  const isPathSafe = (segment) => /^[\w.~-]*[\w~-]$/.test(segment);
  const segments = path.split("/").slice(2);
  if (segments.every(isPathSafe)) return `${path}?${buildQuery(query)}`;
  const needsQuery = (segment) => segment === "-" || !isPathSafe(segment);
  const names = segments.filter(needsQuery).map((name) => `name=${name}`);
  const pathSegments = segments.map((segment) => (needsQuery(segment) ? "-" : segment));
  return `/v1/named/${pathSegments.join("/")}?${names.join("&")}&${buildQuery(query)}`;
}

/**
 * Send a request, and fail over if a node is unreachable or shutting down.
 *
 * A request that may have been applied is resent only if it has an idempotency key.
 */
export async function request(path, query = {}, options = {}) {
  let failure = new RequestError({ detail: "No node is known" });
  const checkpoint = makeCheckpoint();
  for await (const url of nodeUrls()) {
    await checkpoint();
    try {
      return await send(url + buildRequestTarget(path, query), options).finally(checkpoint);
    } catch (error) {
      const isNodeDown = !error.status || error.code === "shutting_down";
      const isClientError = error.status >= 400 && error.status < 500;
      if (failure.outcome !== "unknown" || isClientError) failure = error;
      if (!isNodeDown || (error.outcome === "unknown" && !options.headers?.["Idempotency-Key"])) break;
    }
  }
  await checkpoint();
  throw failure;
}

/** Like `request`, but resolve to the response's JSON body. */
export const requestJson = async (path, query, options) =>
  readJson(await request(path, query, options), options?.method).finally(makeCheckpoint());

/** Like `request`, but resolve to the response's headers and its body, as {headers, blob}. */
export async function requestFile(path, query, options) {
  const response = await request(path, query, options);
  const interrupted = () => Promise.reject(new Error("The download was interrupted. Try again."));
  return {
    headers: response.headers,
    blob: await response.blob().catch(interrupted).finally(makeCheckpoint()),
  };
}

/** Read a JSON document. Without a quorum, fall back to a stale read (see `staleNotice`). */
export async function read(path, query = {}) {
  const checkpoint = makeCheckpoint();
  for (const deadline = Date.now() + READ_RETRY_WINDOW_MS; ; await sleep(300).then(checkpoint)) {
    try {
      return await readOnce(path, query).finally(checkpoint);
    } catch (error) {
      if ((error.status !== 0 && error.code !== "user_limit") || Date.now() > deadline) throw error;
    }
  }
}

async function readOnce(path, query) {
  const readStale = () =>
    request(path, { ...query, consistency: "stale", timeout: "2s" }).catch((error) =>
      Promise.reject(Object.assign(error, { isStale: true })),
    );
  const readLinearizable = () => request(path, { ...query, timeout: "2s" }, { timeout: 3000 });
  const response = await (cluster.spareVoters < 0
    ? readStale()
    : readLinearizable().catch((error) => (error.status >= 503 ? readStale() : Promise.reject(error))));
  const header = (name) => response.headers.get(`Raftkv-${name}`);
  const [node, age, readRevision] = ["Node", "Staleness-Ms", "Revision"].map(header);
  return { ...(await readJson(response)), stale: age && { node, age }, readRevision };
}

/** Return a warning if this result of `read` is stale. */
export const staleNotice = ({ stale }) =>
  stale &&
  notice(
    "warn",
    `Stale: this data is from ${stale.node}, which last heard from a leader ${formatNumber(stale.age / 1000)} s ago.`,
  );

/** Send a write with an idempotency key, so that a failover can't apply it twice. */
export async function write(method, path, query, { body, headers } = {}) {
  const idempotentHeaders = {
    ...headers,
    "Idempotency-Key": `ui-${crypto.getRandomValues(new Uint32Array(4)).join("-")}`,
  };
  return requestJson(path, query, { method, body, headers: idempotentHeaders });
}

/** Send a transaction with an idempotency key. */
export function writeTransaction(transaction) {
  const headers = { "Content-Type": "application/json" };
  return write("POST", "/v1/txn", {}, { body: JSON.stringify(transaction), headers });
}

/** Pass event batches to `onEvents` until `signal` aborts. No events are lost in a failover. */
export async function watch(prefix, signal, onEvents, onInterrupted) {
  const headers = { Accept: "application/x-ndjson" };
  while (!signal.aborted) {
    const failover = new AbortController();
    const [url] = cluster.urls;
    const failoverTimer = setInterval(() => cluster.urls[0] === url || failover.abort(), 500);
    try {
      const response = await request(
        "/v1/watch",
        { prefix },
        { headers, signal: AbortSignal.any([signal, failover.signal]) },
      );
      const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
      for (let partialLine = "", chunk; !(chunk = await reader.read()).done;) {
        const lines = (partialLine + chunk.value).split("\n");
        partialLine = lines.pop();
        const events = lines.map(parseJson);
        for (const { id } of events) if (id) headers["Last-Event-ID"] = id;
        onEvents(events.filter(({ event }) => event === "put" || event === "delete"));
      }
    } catch (error) {
      if (error.status >= 400 && error.status < 500) throw error;
    } finally {
      clearInterval(failoverTimer);
    }
    onInterrupted();
    await sleep(300);
  }
}
