// Sends one request to one node, with the credentials of the user who signed in.

/** The URL of the node that has served this page. Behind a reverse proxy, it may have a path. */
export const home = new URL("..", import.meta.url).href.slice(0, -1);

export const session = { authorization: sessionStorage.getItem("authorization"), cluster: null };

/** A failed request. `status` is 0 without a response. `code` and `outcome` are as in the REST API. */
export class Failure extends Error {
  constructor({ detail, status = 0, code = "", outcome = "not_applied" }) {
    const doubt = outcome === "unknown" ? " It may have been applied: check before you try again." : "";
    super(`${detail.replace(/^[a-z]+\b/, (word) => word[0].toUpperCase() + word.slice(1))}.${doubt}`);
    Object.assign(this, { status, code, outcome });
  }
}

/** Sends a request, and resolves to a successful response. The response must begin within `timeout` ms. */
export async function send(url, { method = "GET", headers = {}, body, json, signal, timeout = 7000 } = {}) {
  const timer = new AbortController();
  const waiting = setTimeout(() => timer.abort(), timeout);
  const all = {
    // With this header, the browser doesn't ask for a password itself.
    "X-Requested-With": "dashboard",
    ...(session.authorization && { Authorization: session.authorization }),
    ...(session.cluster && { "Raftkv-Cluster": session.cluster }),
    ...(json && { "Content-Type": "application/json" }),
    ...headers,
  };
  const outcome = method === "GET" ? "not_applied" : "unknown";
  const signals = AbortSignal.any([timer.signal, signal ?? timer.signal]);
  const response = await fetch(url, {
    method,
    headers: all,
    body: json ? JSON.stringify(json) : body,
    signal: signals,
  })
    .catch(() => null)
    .finally(() => clearTimeout(waiting));
  if (response?.ok) return response;
  if (!response) throw new Failure({ detail: "There was no response", outcome });
  const problem = await response.json().catch(() => ({ outcome }));
  throw new Failure({
    detail: `The response was HTTP ${response.status}`,
    status: response.status,
    ...problem,
  });
}

/**
 * Fails unless a node of the cluster is at `url`. It sends no credentials, because through a tunnel any
 * program may be there.
 */
export async function identify(url, signal) {
  const response = await fetch(`${url}/livez`, { signal }).catch(() => null);
  const id = response?.headers.get("Raftkv-Cluster");
  if (id !== session.cluster)
    throw new Failure({ detail: "There was no response", code: id ? "wrong_cluster" : "" });
}

/** Like JSON.parse, but lease ids, tokens and revisions from 2^53 on become strings, to stay exact. */
export const parse = (text) =>
  JSON.parse(
    text.replace(/([{,]"(?:lease|fencing_token|\w*revision)":)(-?\d{16,})/g, (whole, name, digits) =>
      Number.isSafeInteger(Number(digits)) ? whole : `${name}"${digits}"`,
    ),
  );
