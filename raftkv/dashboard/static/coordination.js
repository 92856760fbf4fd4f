// The view of locks, semaphores, elections, rate limiters, services and leases.

import { read } from "./api.js";
import { END, bytesOf, fromText, prefixEnd, queryOf, readable, toUrl } from "./bytes.js";
import { badge, card, field, fill, form, h, number, quiet, whole } from "./dom.js";
import { listed, liveCard } from "./live.js";
import { may } from "./model.js";

// The instances of this many services are shown without a click.
const MAX_SERVICES = 5;
// Only this many rate limiters are shown, because each needs its own requests.
const MAX_LIMITERS = 5;
const MAX_LIMITER_KEYS = 500;

const text = (fields, name) => readable(bytesOf(fields, name));
const link = (label, query) => h("a", { href: `#coordination?${queryOf(query)}` }, label);
const leaseLink = (lease) => whole(link(lease, { lease }));
const keysLink = (label, query) => h("a", { href: `#keys?${queryOf(query)}` }, label);

export function coordinationView(place, signal, { name, lease }) {
  const live = (title, isPermitted, load) =>
    isPermitted
      ? liveCard(title, signal, load)
      : card(title, quiet("You may not list all of them. Enter a name above."));
  const mayList = Boolean(name) || may("read", "", END);
  const mayRead = (kind) => Boolean(name) || may("read", `${kind}/`, prefixEnd(`${kind}/`));
  const input = field(
    "Filter by name",
    h("input", { name: "only", type: "search", value: readable(name ?? "") }),
  );
  fill(
    place,
    form(
      "Show",
      input,
      ({ only }) => void (location.hash = `coordination?${queryOf({ name: fromText(only) || null })}`),
    ),
    lease && live(`Lease ${lease}`, true, () => leasedKeys(lease)),
    live("Locks and semaphores", mayList, () => locks(name)),
    live("Elections", mayList, () => elections(name)),
    live("Rate limiters", mayRead("rate-limiters"), () => rateLimiters(name)),
    live("Services", mayList, () => services(name)),
    live("Leases", true, leases),
  );
}

const PLACE_HEADS = ["Place", "Value", "Fencing token", "Lease"];

/** Returns the cells of each holder and waiter of a lock or an election. `title` is what a holder is called. */
const places = ({ queue, holders = 1 }, title) =>
  queue.map((place, index) => [
    index < holders ? badge("good", title) : badge("warn", `waiting, no. ${index + 1 - holders}`),
    text(place, "value").slice(0, 60),
    whole(place.fencing_token),
    leaseLink(place.lease),
  ]);

const kindOf = ({ limit, shared, holders = 1 }) =>
  limit ? `semaphore, ${holders} of ${limit} taken` : shared ? "shared lock" : "lock";

async function locks(name) {
  const found = await read("/v1/locks", { name });
  const rows = found.locks.flatMap((each) =>
    places(each, "holder").map((cells) => [text(each, "name"), kindOf(each), ...cells]),
  );
  return listed(found, "Queues of locks", ["Name", "Kind", ...PLACE_HEADS], rows, found.more);
}

async function elections(name) {
  const found = await read("/v1/elections", { name });
  const rows = found.elections.flatMap((each) =>
    places(each, "leader").map((cells) => [text(each, "name"), ...cells]),
  );
  return listed(found, "Queues of elections", ["Name", ...PLACE_HEADS], rows, found.more);
}

/** The prefixes of rate limiters, each with its name, and the response that has listed them. */
async function limiterPrefixes(only) {
  const kind = "rate-limiters";
  if (only) return [{}, [[readable(only), `${kind}/{${only}}/`]]];
  const found = await read("/v1/kv", { prefix: `${kind}/{`, delimiter: "}/", limit: MAX_LIMITERS });
  const prefixes = found.prefixes.map((each) =>
    each.prefix_base64 ? atob(each.prefix_base64) : fromText(each),
  );
  return [found, prefixes.map((prefix) => [readable(prefix.slice(kind.length + 2, -2)), prefix])];
}

// The keys of a rate limiter are described in client/recipes/rate_limiter.py. They end with its window.
async function rateLimiters(only) {
  const [found, named] = await limiterPrefixes(only);
  async function windows([name, prefix]) {
    const { items } = await read("/v1/kv", { prefix, reverse: true, limit: MAX_LIMITER_KEYS });
    return items.flatMap((item) => {
      const [, ms] = bytesOf(item, "key").match(/\/(\d+)ms\/window$/) ?? [];
      return ms ? [[keysLink(name, { prefix }), `${number(ms / 1000, 3)} s`, number(item.version)]] : [];
    });
  }
  const rows = (await Promise.all(named.map(windows))).flat();
  return listed(found, "Current windows", ["Rate limiter", "Window", "Permits taken"], rows, found.cursor);
}

async function services(only) {
  const found = only ? {} : await read("/v1/services");
  const names = only ? [only] : found.services.map((each) => bytesOf(each, "name"));
  const all = await Promise.all(
    names.slice(0, MAX_SERVICES).map((name) => read(`/v1/services/${toUrl(name)}`)),
  );
  const rows = all.flatMap((each) =>
    each.instances.map(({ id, address, lease }) => [text(each, "name"), id, address, leaseLink(lease)]),
  );
  const others = names
    .slice(MAX_SERVICES, 500)
    .map((name) => [readable(name), link("Show instances", { name }), "", ""]);
  return listed(
    all[0] ?? found,
    "Instances",
    ["Service", "Instance", "Address", "Lease"],
    [...rows, ...others],
    names.length > 500,
  );
}

async function leases() {
  const found = await read("/v1/leases", { limit: 100 });
  const rows = found.leases.map(({ lease, ttl_ms, remaining_ms }) => [
    leaseLink(lease),
    `${number(ttl_ms / 1000, 1)} s`,
    `${number(remaining_ms / 1000)} s`,
  ]);
  return listed(found, "Leases", ["Lease", "TTL", "Expires in"], rows, found.after);
}

async function leasedKeys(lease) {
  const found = await read(`/v1/leases/${toUrl(lease)}`);
  const rows = found.keys.map((each) => [keysLink(text(each, "key"), { key: bytesOf(each, "key") })]);
  return [
    quiet(`It expires in ${number(found.remaining_ms / 1000)} s. Its keys:`),
    listed(found, "Keys of the lease", ["Key"], rows),
  ];
}
