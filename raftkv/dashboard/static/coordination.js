// The view of locks, semaphores, elections, job queues, rate limiters, schedules, services and leases. It
// reads them every second.

import { read, staleness, write } from "./api.js";
import { END, bytesOf, fromText, prefixEnd, queryOf, readable, toUrl } from "./bytes.js";
import {
  badge,
  button,
  card,
  columns,
  field,
  fill,
  form,
  h,
  notice,
  number,
  quiet,
  repeat,
  report,
  table,
  update,
  whole,
} from "./dom.js";
import { may } from "./model.js";

// The instances of this many services are shown without a click.
const MAX_SERVICES = 5;
// Only this many rate limiters and schedules are shown, because each needs its own requests.
const MAX_RECIPES = 5;
const MAX_QUEUES = 50;
const MAX_DEAD_LETTERS = 50;
const MAX_LIMITER_KEYS = 500;

const text = (fields, name) => readable(bytesOf(fields, name));
const link = (label, query) => h("a", { href: `#coordination?${queryOf(query)}` }, label);
const leaseLink = (lease) => whole(link(lease, { lease }));
const keysLink = (label, query) => h("a", { href: `#keys?${queryOf(query)}` }, label);

export function coordinationView(place, signal, { name, lease }) {
  function live(title, isPermitted, load, ...more) {
    const [failure, content] = [
      h("div"),
      h("div", { class: "records" }, !isPermitted && quiet("You may not list all of them. Enter a name above.")),
    ];
    async function refresh() {
      try {
        update(content, await load());
        update(failure);
      } catch (error) {
        update(failure, notice("bad", error.message, content.hasChildNodes() && " What follows is stale."));
      }
    }
    if (isPermitted) repeat(1000, signal, refresh);
    return card(title, failure, more, content);
  }
  const mayList = Boolean(name) || may("read", "", END);
  const mayRead = (kind) => Boolean(name) || may("read", `${kind}/`, prefixEnd(`${kind}/`));
  const input = field(
    "Filter by name",
    h("input", { name: "only", type: "search", value: readable(name ?? "") }),
  );
  const retried = h("div", { role: "status" });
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
    columns(
      live(
        "Job queues",
        true,
        () => jobQueues(name),
        !mayRead("queues") && quiet("Only the queues that you may read are shown."),
      ),
      live("Rate limiters", mayRead("rate-limiters"), () => rateLimiters(name)),
    ),
    name && isQueueName(name) && live("Dead letters", true, () => deadLetters(name, retried), retried),
    live("Schedules", mayRead("schedules"), () => schedules(name)),
    live("Services", mayList, () => services(name)),
    live("Leases", true, leases),
  );
}

const listed = (found, label, heads, rows, hasMore) => [
  h("div", {}, staleness(found)),
  rows.length ? table(label, heads, rows) : quiet("There are none."),
  hasMore && quiet("There are more than these."),
];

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

/** The prefixes `KIND/{NAME}/` of a recipe, each with its name, and the response that has listed them. */
async function recipes(kind, only) {
  if (only) return [{}, [[readable(only), `${kind}/{${only}}/`]]];
  const found = await read("/v1/kv", { prefix: `${kind}/{`, delimiter: "}/", limit: MAX_RECIPES });
  const prefixes = found.prefixes.map((each) =>
    each.prefix_base64 ? atob(each.prefix_base64) : fromText(each),
  );
  return [found, prefixes.map((prefix) => [readable(prefix.slice(kind.length + 2, -2)), prefix])];
}

const queuePath = (name) => `/v1/queues/${toUrl(name)}`;

// A name with braces is that of no queue, but may be that of a lock.
const isQueueName = (name) => !/[{}\0]/.test(name);

async function jobQueues(only) {
  if (only && !isQueueName(only)) return quiet("There are none.");
  const found = await (only ? read(queuePath(only)) : read("/v1/queues", { limit: MAX_QUEUES }));
  const isUsed = (each) => each.paused || each.waiting + each.delayed + each.running + each.dead > 0;
  const rows = (found.queues ?? [found])
    .filter(isUsed)
    .map((each) => [
      h("span", {}, text(each, "name"), each.paused && [" ", badge("warn", "paused")]),
      ...[each.waiting, each.delayed, each.running].map((count) => number(count)),
      each.dead ? link(number(each.dead), { name: bytesOf(each, "name") }) : "0",
    ]);
  const heads = ["Queue", "Waiting", "Delayed", "Running", "Dead letters"];
  return listed(found, "Jobs", heads, rows, found.cursor);
}

async function deadLetters(name, outcome) {
  const found = await read(`${queuePath(name)}/jobs`, { state: "dead", limit: MAX_DEAD_LETTERS });
  const prefix = `queues/{${name}}/`;
  const mayRetry = may("write", prefix, prefixEnd(prefix));
  const rows = found.jobs.map((job) => {
    const id = bytesOf(job, "id");
    const retry = () => report(outcome, () => retryDeadLetter(name, id));
    return [
      readable(id),
      text(job, "value").slice(0, 60),
      ...[job.error, job.time, job.attempts].map((each) => String(each ?? "")),
      mayRetry ? button("Retry", retry, { "aria-label": `Retry ${readable(id)}` }) : "",
    ];
  });
  const heads = ["Job", "Value", "Error", "Time", "Attempts", "Action"];
  return listed(found, "Dead letters", heads, rows, found.cursor);
}

async function retryDeadLetter(name, id) {
  if (!(await write("POST", `${queuePath(name)}/jobs/${toUrl(id)}/retry`, {})).retried)
    throw new Error(`${readable(id)} wasn't retried: it is gone, or a new job has its id.`);
  return `${readable(id)} is in the queue again.`;
}

async function schedules(only) {
  const [found, named] = await recipes("schedules", only);
  async function row([name, prefix]) {
    // The last two keys are the schedule's state and its last run.
    const { items } = await read("/v1/kv", { prefix, reverse: true, limit: 2 });
    const [state, run] = items.map((each) => JSON.parse(each.value));
    const mood = { succeeded: "good", running: "good", failed: "bad" }[run?.status] ?? "warn";
    const status = run && keysLink(badge(mood, run.status), { prefix, key: bytesOf(items[1], "key") });
    const when = state && `${state.cron} (${state.timezone})`;
    return state && [keysLink(name, { prefix }), when, run?.due, status, run?.error?.slice(0, 200)];
  }
  const rows = (await Promise.all(named.map(row))).filter(Boolean);
  return listed(found, "Last runs", ["Schedule", "When", "Last run", "Status", "Error"], rows, found.cursor);
}

// The keys of a rate limiter are described in client/recipes/rate_limiter.py. They end with its window.
async function rateLimiters(only) {
  const [found, named] = await recipes("rate-limiters", only);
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
