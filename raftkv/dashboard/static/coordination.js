// The Coordination view: locks, semaphores, elections, rate limiters, services and leases.

import { read } from "./api.js";
import {
  KEYSPACE_END,
  buildQuery,
  displayBytes,
  encodeUtf8,
  getBytesField,
  percentEncode,
  prefixEnd,
} from "./bytes.js";
import { badge, card, field, form, formatNumber, h, mutedText, noWrap, setChildren } from "./dom.js";
import { liveCard, pageLinks, resultTable } from "./live.js";
import { hasPermission } from "./model.js";
import { formatDuration, formatExpiry } from "./times.js";

// Number of services whose instances are listed inline. The other services get a link.
const MAX_SERVICES = 5;
// Kept small, because each rate limiter shown needs a separate request.
const MAX_LIMITERS = 5;
const MAX_LIMITER_KEYS = 500;
const LEASES_PER_PAGE = 100;

const displayField = (fields, name) => displayBytes(getBytesField(fields, name));
const link = (label, query) => h("a", { href: `#coordination?${buildQuery(query)}` }, label);
const leaseLink = (lease) => noWrap(link(lease, { lease }));
const keysLink = (label, query) => h("a", { href: `#keys?${buildQuery(query)}` }, label);

export function coordinationView(container, signal, { name, lease, after }) {
  const guardedCard = (title, isPermitted, load) =>
    isPermitted
      ? liveCard(title, signal, load)
      : card(title, mutedText("You may not list all of them. Enter a name above."));
  const mayList = Boolean(name) || hasPermission("read", "", KEYSPACE_END);
  const mayRead = (kind) => Boolean(name) || hasPermission("read", `${kind}/`, prefixEnd(`${kind}/`));
  const input = field(
    "Filter by name",
    h("input", { name: "only", type: "search", value: displayBytes(name ?? "") }),
  );
  setChildren(
    container,
    form(
      "Show",
      input,
      ({ only }) =>
        void (location.hash = `coordination?${buildQuery({ name: encodeUtf8(only.trim()) || null })}`),
    ),
    lease && guardedCard(`Lease ${lease}`, true, () => leaseDetails(lease)),
    guardedCard("Locks and semaphores", mayList, () => lockTable(name)),
    guardedCard("Elections", mayList, () => electionTable(name)),
    guardedCard("Rate limiters", mayRead("rate-limiters"), () => rateLimiterTable(name)),
    guardedCard("Services", mayList, () => serviceTable(name)),
    guardedCard("Leases", true, () => leaseTable(name, after)),
  );
}

const QUEUE_HEADINGS = ["Position", "Value", "Fencing token", "Lease"];

/** Return a table row for each holder and waiter of a lock or election. `title` is the label for holders. */
const queueRows = ({ queue, holders = 1 }, title) =>
  queue.map((entry, index) => [
    index < holders ? badge("good", title) : badge("warn", `waiting, no. ${index + 1 - holders}`),
    displayField(entry, "value").slice(0, 60),
    noWrap(entry.fencing_token),
    leaseLink(entry.lease),
  ]);

const describeLockType = ({ limit, shared, holders = 1 }) =>
  limit ? `semaphore, ${holders} of ${limit} taken` : shared ? "shared lock" : "lock";

async function lockTable(name) {
  const response = await read("/v1/locks", { name });
  const rows = response.locks.flatMap((lock) =>
    queueRows(lock, "holder").map((cells) => [displayField(lock, "name"), describeLockType(lock), ...cells]),
  );
  return resultTable(response, "Lock queues", ["Name", "Kind", ...QUEUE_HEADINGS], rows, response.more);
}

async function electionTable(name) {
  const response = await read("/v1/elections", { name });
  const rows = response.elections.flatMap((election) =>
    queueRows(election, "leader").map((cells) => [displayField(election, "name"), ...cells]),
  );
  return resultTable(response, "Election queues", ["Name", ...QUEUE_HEADINGS], rows, response.more);
}

/** Resolve to [response, limiters], where each rate limiter is [name, key prefix]. */
async function limiterPrefixes(nameFilter) {
  const kind = "rate-limiters";
  if (nameFilter) return [{}, [[displayBytes(nameFilter), `${kind}/{${nameFilter}}/`]]];
  const response = await read("/v1/kv", { prefix: `${kind}/{`, delimiter: "}/", limit: MAX_LIMITERS });
  const prefixes = response.prefixes.map((entry) =>
    entry.prefix_base64 ? atob(entry.prefix_base64) : encodeUtf8(entry),
  );
  return [response, prefixes.map((prefix) => [displayBytes(prefix.slice(kind.length + 2, -2)), prefix])];
}

// See client/recipes/rate_limiter.py for the key layout. The window key sorts last, hence the reverse scan.
async function rateLimiterTable(nameFilter) {
  const [response, limiters] = await limiterPrefixes(nameFilter);
  async function windowRows([name, prefix]) {
    const { items, stale } = await read("/v1/kv", { prefix, reverse: true, limit: MAX_LIMITER_KEYS });
    response.stale ||= stale;
    return items.flatMap((item) => {
      const [, ms] = getBytesField(item, "key").match(/\/(\d+)ms\/window$/) ?? [];
      return ms
        ? [[keysLink(name, { prefix }), `${formatNumber(ms / 1000, 3)} s`, formatNumber(item.version)]]
        : [];
    });
  }
  const rows = (await Promise.all(limiters.map(windowRows))).flat();
  return resultTable(
    response,
    "Current windows",
    ["Rate limiter", "Window", "Permits used"],
    rows,
    response.cursor,
  );
}

async function serviceTable(nameFilter) {
  const response = nameFilter ? {} : await read("/v1/services");
  const names = nameFilter
    ? [nameFilter]
    : response.services.map((service) => getBytesField(service, "name"));
  const services = await Promise.all(
    names.slice(0, MAX_SERVICES).map((name) => read(`/v1/services/${percentEncode(name)}`)),
  );
  const rows = services.flatMap((service) =>
    service.instances.map(({ id, address, lease }) => [
      displayField(service, "name"),
      id,
      address,
      leaseLink(lease),
    ]),
  );
  const collapsedRows = names
    .slice(MAX_SERVICES, 500)
    .map((name) => [displayBytes(name), link("Show instances", { name }), "", ""]);
  return resultTable(
    services[0] ?? response,
    "Instances",
    ["Service", "Instance", "Address", "Lease"],
    [...rows, ...collapsedRows],
    names.length > 500,
  );
}

async function leaseTable(name, after) {
  const response = await read("/v1/leases", { limit: LEASES_PER_PAGE, after });
  const rows = response.leases.map(({ lease, ttl_ms, remaining_ms }) => [
    leaseLink(lease),
    `${formatNumber(ttl_ms / 1000, 1)} s`,
    formatDuration(remaining_ms / 1000),
  ]);
  return [
    resultTable(response, "Leases", ["Lease", "TTL", "Expires in"], rows),
    pageLinks(after, response.after, (after) => `#coordination?${buildQuery({ name, after })}`),
  ];
}

async function leaseDetails(lease) {
  const response = await read(`/v1/leases/${percentEncode(lease)}`);
  const rows = response.keys.map((entry) => [
    keysLink(displayField(entry, "key"), { key: getBytesField(entry, "key") }),
  ]);
  return [
    mutedText(`It expires ${formatExpiry(Date.now() + response.remaining_ms)}. Its keys:`),
    resultTable(response, "Attached keys", ["Key"], rows),
  ];
}
