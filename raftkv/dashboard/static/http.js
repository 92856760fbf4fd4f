// Low-level HTTP: sends a single request to a single node, with the signed-in user's credentials.

import { session } from "./session.js";

/** Base URL of the node that served this page. Behind a reverse proxy, it may include a path. */
export const servingNodeUrl = new URL("..", import.meta.url).href.slice(0, -1);

/** A failed request. `status` is 0 if no response arrived. `code` and `outcome` are as in the REST API. */
export class RequestError extends Error {
  constructor({ detail, status = 0, code = "", outcome = "not_applied" }) {
    const outcomeWarning =
      outcome === "unknown" ? " It may have been applied: check before you try again." : "";
    super(
      `${detail.replace(/^[a-z]+\b/, (word) => word[0].toUpperCase() + word.slice(1))}.${outcomeWarning}`,
    );
    Object.assign(this, { status, code, outcome });
    if (code === "no_quorum")
      this.laterMessage = `This failed during an outage, which is over.${outcomeWarning || " Try again."}`;
  }
}

const outcomeWithoutResponse = (method) => (method === "GET" ? "not_applied" : "unknown");

/**
 * Send a request, and resolve to the successful response or throw a RequestError.
 *
 * `timeout` (in ms) covers the wait for the response headers, not the body.
 */
export async function send(url, { method = "GET", headers = {}, body, json, signal, timeout = 7000 } = {}) {
  const timeoutController = new AbortController();
  const timeoutId = setTimeout(() => timeoutController.abort(), timeout);
  const allHeaders = {
    // This header prevents the browser's built-in password prompt.
    "X-Requested-With": "dashboard",
    ...(session.authorization && { Authorization: session.authorization }),
    ...(session.cluster && { "Raftkv-Cluster": session.cluster }),
    ...(json && { "Content-Type": "application/json" }),
    ...headers,
  };
  const outcome = outcomeWithoutResponse(method);
  const combinedSignal = AbortSignal.any([timeoutController.signal, signal ?? timeoutController.signal]);
  const response = await fetch(url, {
    method,
    headers: allHeaders,
    body: json ? JSON.stringify(json) : body,
    signal: combinedSignal,
  })
    .catch(() => null)
    .finally(() => clearTimeout(timeoutId));
  if (response?.ok) return response;
  if (!response) throw new RequestError({ detail: "There was no response", outcome });
  const problem = await response.json().catch(() => ({ outcome }));
  throw new RequestError({
    detail: `The response was HTTP ${response.status}`,
    status: response.status,
    ...problem,
  });
}

/**
 * Throw unless `url` belongs to a node of this cluster.
 *
 * No credentials are sent, because if the page is accessed through a tunnel, an unrelated program may be
 * listening at that address.
 */
export async function verifyClusterId(url, signal) {
  const response = await fetch(`${url}/livez`, { signal }).catch(() => null);
  const clusterId = response?.headers.get("Raftkv-Cluster");
  if (clusterId !== session.cluster)
    throw new RequestError({ detail: "There was no response", code: clusterId ? "wrong_cluster" : "" });
}

/** Resolve to the JSON body of the response to a `method` request, or throw a RequestError. */
export async function readJson(response, method = "GET") {
  try {
    return parseJson(await response.text());
  } catch {
    throw new RequestError({
      detail: "The response was cut off, or didn't come from a node",
      outcome: outcomeWithoutResponse(method),
    });
  }
}

/** Parse JSON. Lease ids, fencing tokens and revisions of 2^53 or more become strings, to avoid rounding. */
export const parseJson = (text) =>
  JSON.parse(
    text.replace(/([{,]"(?:lease|fencing_token|\w*revision)":)(-?\d{16,})/g, (match, name, digits) =>
      Number.isSafeInteger(Number(digits)) ? match : `${name}"${digits}"`,
    ),
  );
