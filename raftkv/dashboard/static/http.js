// Sends one request to one node, with the credentials of the user who signed in.

/** The URL of the node that has served this page. Behind a reverse proxy, it may have a path. */
export const servingNodeUrl = new URL("..", import.meta.url).href.slice(0, -1);

export const session = { authorization: sessionStorage.getItem("authorization"), cluster: null };

/** A failed request. `status` is 0 without a response. `code` and `outcome` are as in the REST API. */
export class RequestError extends Error {
  constructor({ detail, status = 0, code = "", outcome = "not_applied" }) {
    const outcomeWarning =
      outcome === "unknown" ? " It may have been applied: check before you try again." : "";
    super(
      `${detail.replace(/^[a-z]+\b/, (word) => word[0].toUpperCase() + word.slice(1))}.${outcomeWarning}`,
    );
    Object.assign(this, { status, code, outcome });
  }
}

/** Sends a request, and resolves to a successful response. The response must begin within `timeout` ms. */
export async function send(url, { method = "GET", headers = {}, body, json, signal, timeout = 7000 } = {}) {
  const timeoutController = new AbortController();
  const timeoutId = setTimeout(() => timeoutController.abort(), timeout);
  const allHeaders = {
    // With this header, the browser doesn't ask for a password itself.
    "X-Requested-With": "dashboard",
    ...(session.authorization && { Authorization: session.authorization }),
    ...(session.cluster && { "Raftkv-Cluster": session.cluster }),
    ...(json && { "Content-Type": "application/json" }),
    ...headers,
  };
  const outcome = method === "GET" ? "not_applied" : "unknown";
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
 * Fails unless a node of the cluster is at `url`. It sends no credentials, because through a tunnel any
 * program may be there.
 */
export async function verifyClusterId(url, signal) {
  const response = await fetch(`${url}/livez`, { signal }).catch(() => null);
  const clusterId = response?.headers.get("Raftkv-Cluster");
  if (clusterId !== session.cluster)
    throw new RequestError({ detail: "There was no response", code: clusterId ? "wrong_cluster" : "" });
}

/** Like JSON.parse, but lease ids, tokens and revisions from 2^53 on become strings, to stay exact. */
export const parseJson = (text) =>
  JSON.parse(
    text.replace(/([{,]"(?:lease|fencing_token|\w*revision)":)(-?\d{16,})/g, (match, name, digits) =>
      Number.isSafeInteger(Number(digits)) ? match : `${name}"${digits}"`,
    ),
  );
