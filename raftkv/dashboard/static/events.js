// Merges the nodes' events into one timeline. Each event gets its time once, when it first arrives.

const MAX_EVENTS = 1000;
const ROUNDING_MS = 2;
// A node whose clock differs more than this from the browser's doesn't become the reference.
const MAX_REFERENCE_OFFSET_MS = 60_000;

export class EventLog {
  /** Oldest first. Besides the fields of /v1/overview, each has `id`, `node`, and `at` in Unix ms. */
  events = [];
  #seen = new Set();
  #monotonicClocks = new Map();
  // Times are shown by the wall clock of the first node that responds. Without one, by the browser's.
  #referenceNode = null;
  #referenceClock = null;

  /** Adds the new events of an overview. `sentAt` and `receivedAt` are the browser's times of the request. */
  add({ node, clock_ms, wall_ms, events }, sentAt, receivedAt) {
    const clock = measureClock(clock_ms, sentAt, receivedAt, this.#monotonicClocks.get(node));
    this.#monotonicClocks.set(node, clock);
    // Nodes of 0.3.0 send no `wall_ms`, so comparisons with it are false.
    if (Math.abs(wall_ms - receivedAt) < MAX_REFERENCE_OFFSET_MS) {
      this.#referenceNode ??= node;
      if (node === this.#referenceNode)
        this.#referenceClock = measureClock(wall_ms, sentAt, receivedAt, this.#referenceClock);
    }
    const reference = this.#referenceClock ?? { offset: 0, error: 0 };
    const reported = new Map(events.map((event) => [`${node} ${event.at_ms} ${event.number}`, event]));
    const added = [...reported].filter(([id]) => !this.#seen.has(id));
    for (const [id, event] of added) {
      this.#seen.add(id);
      const estimate = event.at_ms - clock.offset + reference.offset;
      const clocksAgree = Math.abs(event.wall_ms - estimate) <= clock.error + reference.error;
      const at = clocksAgree ? event.wall_ms : estimate;
      // Earlier polls may have missed this event. Numbers restart with the node, so compare within a report.
      const next = this.events.findIndex((other) => reported.has(other.id) && other.number > event.number);
      this.events.splice(next < 0 ? this.events.length : next, 0, { ...event, id, node, at });
    }
    if (added.length) this.events = sortCausally(this.events).slice(-MAX_EVENTS);
  }
}

/**
 * Returns how far a clock is ahead of the browser's, as `offset` ± `error` in ms. A more precise `previous`
 * measurement is kept, unless the new one contradicts it.
 */
function measureClock(reading, sentAt, receivedAt, previous) {
  const offset = reading - (sentAt + receivedAt) / 2;
  const error = Math.abs(receivedAt - sentAt) / 2 + ROUNDING_MS;
  const isConsistent = previous && Math.abs(previous.offset - offset) <= previous.error + error;
  return isConsistent && previous.error < error ? previous : { offset, error };
}

/** Sorts by time, but keeps the order of each node's events, and puts no event before its cause. */
function sortCausally(events) {
  const queues = new Map(events.map(({ node }) => [node, []]));
  for (const event of events) queues.get(event.node).push(event);
  const pending = new Set(events.map(eventKey));
  const isBlocked = (event) => pending.has(causeKey(event));
  const sorted = [];
  while (sorted.length < events.length) {
    const heads = [...queues.values()].flatMap((queue) => queue.slice(0, 1));
    const [next] = heads.sort((a, b) => isBlocked(a) - isBlocked(b) || a.at - b.at);
    sorted.push(queues.get(next.node).shift());
    pending.delete(eventKey(next));
  }
  return sorted;
}

const eventKey = ({ kind, term, peer }) => `${kind} ${term} ${peer}`;

/** Returns the key of the event on another node that may have caused this one, or null. */
function causeKey({ kind, term, peer, node }) {
  if (kind === "follows") return eventKey({ kind: "elected", term, peer });
  if (kind === "candidate") return eventKey({ kind: "transfer", term: term - 1, peer: node });
  return null;
}
