// The Coordination view: locks, semaphores, elections, rate limiters, services and leases.

import { form, makeActionButtons } from "./actions.js";
import { read, staleNotice, write } from "./api.js";
import { buildQuery, displayBytes, encodeUtf8, getBytesField, percentEncode, prefixEnd } from "./bytes.js";
import {
  badge,
  card,
  confirmDialog,
  field,
  formatCount,
  formatNumber,
  h,
  longText,
  mutedText,
  noWrap,
  setChildren,
  table,
} from "./dom.js";
import { liveCard, makeFilter, paginate, resultTable } from "./live.js";
import { hasPermission, mayReadAll, permittedRanges } from "./model.js";
import { formatDuration, formatExpiry } from "./times.js";

// Number of services whose instances are listed inline. The other services get a link.
const MAX_SERVICES = 5;
const MAX_SERVICE_LINKS = 500;
// Kept small, because each rate limiter shown needs a separate request.
const MAX_LIMITERS = 5;
const MAX_SEARCHED_LIMITERS = 1000;
const MAX_LIMITER_KEYS = 500;
const LIMITER_PREFIX = "rate-limiters/{";
const LEASES_PER_PAGE = 100;
const MAX_CONFIRMED_NAME_LENGTH = 300;

const LOCKS = { path: "locks", label: "Lock queues", holder: "holder", noun: "lock" };
const ELECTIONS = { path: "elections", label: "Election queues", holder: "leader", noun: "election" };

const displayField = (fields, name) => displayBytes(getBytesField(fields, name));
const link = (label, query) => h("a", { href: `#coordination?${buildQuery(query)}` }, label);
const leaseLink = (lease) => noWrap(link(lease, { lease }));
const keysLink = (label, query) => h("a", { href: `#keys?${buildQuery(query)}` }, label);

/** `name` is the filter. */
export function coordinationView(container, signal, { name, lease, after }) {
  const filter = { name, matches: makeFilter(displayBytes(name ?? "")), isFiltered: Boolean(name) };
  const [outcome, actionButton] = makeActionButtons();
  const readableCard = (title, load) =>
    liveCard(title, signal, async () => [
      ...(await load()),
      !mayReadAll() && mutedText("Only those that you may read are shown."),
    ]);
  const leasesHref = (after) => `#coordination?${buildQuery({ name, after })}`;
  setChildren(
    container,
    form(
      "Show",
      field("Filter", h("input", { name: "only", type: "search", value: displayBytes(name ?? "") })),
      ({ only }) =>
        void (location.hash = `coordination?${buildQuery({ name: encodeUtf8(only.trim()) || null })}`),
    ),
    outcome,
    lease && liveCard(`Lease ${lease}`, signal, () => leaseDetails(lease)),
    readableCard("Locks and semaphores", () => queueTable(LOCKS, filter, actionButton)),
    readableCard("Elections", () => queueTable(ELECTIONS, filter, actionButton)),
    liveCard("Rate limiters", signal, () => rateLimiterTable(filter)),
    readableCard("Services", () => serviceTable(filter)),
    mayReadAll()
      ? liveCard(
          "Leases",
          signal,
          paginate(signal, after, leasesHref, (after) => leasePage(filter, after)),
        )
      : card("Leases", mutedText("You may not list all of them.")),
  );
}

const describeLockType = ({ limit, shared, holders = 1 }) =>
  limit ? `semaphore, ${holders} of ${limit} taken` : shared ? "shared lock" : "lock";

const describePosition = ({ holder }, { holders = 1 }, index) =>
  index < holders ? holder : `waiting, no. ${index + 1 - holders}`;

/** Resolve to [response, queues, note], with the locks or elections that match the filter. */
async function findQueues(kind, { name, matches }) {
  const { path, noun } = kind;
  const response = await read(`/v1/${path}`);
  const queues = response[path].filter((lock) =>
    matches(
      displayField(lock, "name"),
      kind === LOCKS ? describeLockType(lock) : null,
      lock.queue.flatMap((entry, index) => [
        describePosition(kind, lock, index),
        displayField(entry, "value"),
        entry.fencing_token,
        entry.lease,
      ]),
    ),
  );
  if (!response.more) return [response, queues];
  if (!name)
    return [response, queues, mutedText("There are more than these. Enter a whole name as the filter.")];
  if (hasPermission("read", name) && !queues.some((lock) => getBytesField(lock, "name") === name))
    queues.unshift(...(await read(`/v1/${path}`, { name }))[path]);
  const searched = formatCount(response[path].length, noun);
  return [
    response,
    queues,
    mutedText(`The first ${searched} were searched. Of the others, only a whole name is found.`),
  ];
}

/** Render a row for each holder and waiter. `kind` is `LOCKS` or `ELECTIONS`. */
async function queueTable(kind, filter, actionButton) {
  const [response, queues, note] = await findQueues(kind, filter);
  const rows = queues.flatMap((lock) => {
    const [name, holders] = [getBytesField(lock, "name"), lock.holders ?? 1];
    return lock.queue.map((entry, index) => [
      displayBytes(name),
      ...(kind === LOCKS ? [describeLockType(lock)] : []),
      badge(index < holders ? "good" : "warn", describePosition(kind, lock, index)),
      longText(displayField(entry, "value")),
      noWrap(entry.fencing_token),
      leaseLink(entry.lease),
      index < holders &&
        hasPermission("write", name) &&
        actionButton(
          "Release",
          `the ${kind.noun} ${displayBytes(name)} with token ${entry.fencing_token}`,
          () => release(kind, name, entry, holders > 1),
          "bad",
        ),
    ]);
  });
  const headings = [
    "Name",
    kind === LOCKS && "Kind",
    "Position",
    "Value",
    "Fencing token",
    "Lease",
    "Actions",
  ];
  return [resultTable(response, kind.label, headings.filter(Boolean), rows, filter), note];
}

/** Release one holder. No other has its fencing token, so this never hits the next one. */
async function release({ path, noun, holder: role }, name, entry, hasOtherHolders) {
  const title = `the ${noun} ${displayBytes(name)}`;
  const holder = longText(displayField(entry, "value"), MAX_CONFIRMED_NAME_LENGTH) || `lease ${entry.lease}`;
  const consequences = [
    hasOtherHolders ? "This releases its holder " : `Its ${role} is `,
    h("strong", {}, holder),
    `, with fencing token ${entry.fencing_token}. `,
    hasOtherHolders ? "The lock's other holders keep it." : "If another is waiting, it takes over at once.",
    ` This ${role}'s program may run on until it notices, even beside the next ${role}.`,
  ];
  if (!(await confirmDialog(`Release ${title}?`, consequences, "bad"))) return;
  const query = { fencing_token: entry.fencing_token };
  const { deleted } = await write("DELETE", `/v1/${path}/${percentEncode(name)}`, query);
  if (!deleted) throw new Error(`Nothing was released: that ${role} has already left ${title}.`);
  if (hasOtherHolders) return `Released one holder of ${title}. It may run on until it notices.`;
  return `Released ${title}. Its former ${role} may run on until it notices.`;
}

/** Resolve to [response, prefixes, hasMore], with the key prefixes of rate limiters that the user may read. */
async function listLimiters(limit) {
  const scopes = hasPermission("read", LIMITER_PREFIX, prefixEnd(LIMITER_PREFIX))
    ? [LIMITER_PREFIX]
    : permittedRanges("read")
        .filter(([start, end]) => start.startsWith(LIMITER_PREFIX) && end >= prefixEnd(start))
        .map(([start]) => start);
  const [response, prefixes] = [{}, []];
  for (const prefix of scopes) {
    if (prefixes.length >= limit) return [response, prefixes, true];
    const [ownPrefix] = prefix.match(/^.*?\}\//s) ?? [];
    if (ownPrefix) {
      if (ownPrefix === prefix) prefixes.push(prefix);
      continue;
    }
    const page = await read("/v1/kv", { prefix, delimiter: "}/", limit: limit - prefixes.length });
    response.stale ||= page.stale;
    prefixes.push(
      ...page.prefixes.map((entry) => (entry.prefix_base64 ? atob(entry.prefix_base64) : encodeUtf8(entry))),
    );
    if (page.cursor) return [response, prefixes, true];
  }
  return [response, prefixes, false];
}

// See client/recipes/rate_limiter.py for the key layout. The window key sorts last, hence the reverse scan.
async function rateLimiterTable(filter) {
  const [response, listed, hasMore] = await listLimiters(filter.name ? MAX_SEARCHED_LIMITERS : MAX_LIMITERS);
  const nameOf = (prefix) => displayBytes(prefix.slice(LIMITER_PREFIX.length, -2));
  const exact = filter.name && `${LIMITER_PREFIX}${filter.name}}/`;
  const mayBeExact =
    exact && (listed.includes(exact) || (hasMore && hasPermission("read", exact, prefixEnd(exact))));
  const prefixes = [...new Set([mayBeExact && exact, ...listed])].filter(
    (prefix) => prefix && filter.matches(nameOf(prefix)),
  );
  async function windowRows(prefix) {
    const { items, stale } = await read("/v1/kv", { prefix, reverse: true, limit: MAX_LIMITER_KEYS });
    response.stale ||= stale;
    return items.flatMap((item) => {
      const [, ms] = getBytesField(item, "key").match(/\/(\d+)ms\/window$/) ?? [];
      return ms
        ? [
            [
              keysLink(nameOf(prefix), { prefix }),
              `${formatNumber(ms / 1000, 3)} s`,
              formatNumber(item.version),
            ],
          ]
        : [];
    });
  }
  const rows = (await Promise.all(prefixes.slice(0, MAX_LIMITERS).map(windowRows))).flat();
  return [
    resultTable(response, "Current windows", ["Rate limiter", "Window", "Permits used"], rows, filter),
    (filter.name ? prefixes.length > MAX_LIMITERS : hasMore) &&
      mutedText("There are more than these. Use the filter to find them."),
    filter.name &&
      hasMore &&
      mutedText(
        `The first ${formatNumber(listed.length)} names were searched. Of the others, only a whole name is found.`,
      ),
    !hasPermission("read", LIMITER_PREFIX, prefixEnd(LIMITER_PREFIX)) &&
      mutedText("Only the rate limiters that you may read are shown."),
  ];
}

async function serviceTable(filter) {
  const response = await read("/v1/services");
  const isMatch = (name) => filter.matches(displayBytes(name));
  const rank = (name) => (name === filter.name ? 0 : isMatch(name) ? 1 : 2);
  const names = response.services
    .map((service) => getBytesField(service, "name"))
    .toSorted((a, b) => rank(a) - rank(b));
  const services = await Promise.all(
    names.slice(0, MAX_SERVICES).map((name) => read(`/v1/services/${percentEncode(name)}`)),
  );
  const rows = services.flatMap((service) =>
    service.instances
      .filter(({ id, address, lease }) => filter.matches(displayField(service, "name"), id, address, lease))
      .map(({ id, address, lease }) => [displayField(service, "name"), id, address, leaseLink(lease)]),
  );
  const others = names.slice(MAX_SERVICES);
  const collapsed = others.filter(isMatch);
  const collapsedRows = collapsed
    .slice(0, MAX_SERVICE_LINKS)
    .map((name) => [displayBytes(name), link("Show instances", { name }), "", ""]);
  const headings = ["Service", "Instance", "Address", "Lease"];
  return [
    resultTable(services[0] ?? response, "Instances", headings, [...rows, ...collapsedRows], filter),
    collapsed.length > MAX_SERVICE_LINKS &&
      mutedText("There are more than these. Use the filter to find them."),
    collapsed.length < others.length &&
      mutedText(
        `All names were searched, but only the instances of ${formatCount(MAX_SERVICES, "service")}.`,
      ),
  ];
}

async function leasePage({ matches, isFiltered }, after) {
  const response = await read("/v1/leases", { limit: LEASES_PER_PAGE, after });
  const formatTtl = (ms) => `${formatNumber(ms / 1000, 1)} s`;
  const rows = response.leases
    .filter(({ lease, ttl_ms }) => matches(lease, formatTtl(ttl_ms)))
    .map(({ lease, ttl_ms, remaining_ms }) => [
      leaseLink(lease),
      formatTtl(ttl_ms),
      formatDuration(remaining_ms / 1000),
    ]);
  const content = [
    resultTable(response, "Leases", ["Lease", "TTL", "Expires in"], rows, { isFiltered, isLaterPage: after }),
    isFiltered && (after || response.after) && mutedText("Only this page of leases was searched."),
  ];
  return { content, nextCursor: response.after, isEmpty: !response.leases.length };
}

const USE_STATES = { lock: "holder", election: "leader", service: "instance" };

async function leaseDetails(lease) {
  let response;
  try {
    response = await read(`/v1/leases/${percentEncode(lease)}`);
  } catch (error) {
    if (error.code !== "no_such_lease" || error.isStale) throw error;
    return mutedText("This lease has expired, was revoked, or never existed.");
  }
  const useRows = (response.uses ?? []).map((use) => [
    link(displayField(use, "name"), { name: getBytesField(use, "name") }),
    use.kind,
    use.waiting ? badge("warn", "waiting") : badge("good", USE_STATES[use.kind]),
  ]);
  const keyRows = response.keys.map((entry) => [
    keysLink(displayField(entry, "key"), { key: getBytesField(entry, "key") }),
  ]);
  return [
    h("div", {}, staleNotice(response)),
    mutedText(
      `It expires ${formatExpiry(Date.now() + response.remaining_ms)}. `,
      useRows.length + keyRows.length
        ? "These end with it:"
        : "It has no keys, locks, elections or services.",
    ),
    useRows.length > 0 && table("Locks, elections and services", ["Name", "Kind", "Position"], useRows),
    keyRows.length > 0 && table("Attached keys", ["Key"], keyRows),
    response.partial && mutedText("It also holds something that you may not read."),
  ];
}
