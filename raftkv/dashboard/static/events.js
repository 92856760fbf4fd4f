// Merges the nodes' events into one timeline. An event's timestamp is set when the event first arrives, and
// advances only if it contradicts the causal order.

const MAX_EVENTS = 1000;
const ROUNDING_MS = 2;
// Maximum offset from the browser's clock for a node's clock to become the reference clock.
const MAX_REFERENCE_OFFSET_MS = 60_000;
// A larger contradiction means that the clock was set back. Advancing would freeze all later timestamps.
const MAX_ADVANCE_MS = 5000;

export const isNewLeader = ({ kind }) => kind === "elected" || kind === "follows";

export class EventLog {
  /**
   * Events, oldest first: the fields from /v1/overview, plus `id`, `node`, and two Unix times in ms: `at` for
   * display, and `browserAt` on the browser's clock.
   */
  events = [];
  #seen = new Set();
  #monotonicClocks = new Map();
  // Timestamps use the wall clock of the first eligible node that responds, or else the browser's clock.
  #referenceNode = null;
  #referenceClock = null;

  /** Add an overview's new events. `sentAt` and `receivedAt` time the request on the browser's clock. */
  add({ node, clock_ms, wall_ms, events }, sentAt, receivedAt) {
    const clock = measureClock(clock_ms, sentAt, receivedAt, this.#monotonicClocks.get(node));
    this.#monotonicClocks.set(node, clock);
    // `wall_ms` is null until the node knows the time, which fails this test.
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
      const browserAt = event.at_ms - clock.offset;
      const estimate = browserAt + reference.offset;
      const clocksAgree = Math.abs(event.wall_ms - estimate) <= clock.error + reference.error;
      const at = clocksAgree ? event.wall_ms : estimate;
      // Earlier polls may have missed this event, so insert it by sequence number. The numbers reset when a
      // node restarts, so only events in the same report are compared.
      const next = this.events.findIndex((other) => reported.has(other.id) && other.number > event.number);
      this.events.splice(next < 0 ? this.events.length : next, 0, { ...event, id, node, at, browserAt });
    }
    if (added.length) this.events = sortCausally(this.events).slice(-MAX_EVENTS);
  }

  /** Return whether an event is an election whose winner has timed the previous leader's failure. */
  isFailover({ term, at, failover }) {
    if (!failover) return false;
    // A winner that was paused has missed the outage, but the previous leader may have reported it.
    const previousLeaderEvents = this.events.filter(
      (event) => event.node === failover.previous_leader && event.at < at,
    );
    const lastChange = previousLeaderEvents.findLast(
      (event) => isNewLeader(event) || event.kind === "quorum_lost",
    );
    if (lastChange?.kind === "quorum_lost") return false;
    // A winner that has missed a whole term didn't measure this failover.
    const previousElection = this.events.findLast((event) => isNewLeader(event) && event.term < term);
    return !previousElection || previousElection.peer === failover.previous_leader;
  }
}

/**
 * Estimate how far a clock is ahead of the browser's, as `offset` ± `error` in ms.
 *
 * Keep the `previous` measurement if it is more precise, unless the new measurement contradicts it.
 */
function measureClock(reading, sentAt, receivedAt, previous) {
  const offset = reading - (sentAt + receivedAt) / 2;
  const error = Math.abs(receivedAt - sentAt) / 2 + ROUNDING_MS;
  const isConsistent = previous && Math.abs(previous.offset - offset) <= previous.error + error;
  return isConsistent && previous.error < error ? previous : { offset, error };
}

/**
 * Sort by time, but preserve each node's event order, and never put an event before its cause.
 *
 * Where that contradicts the timestamps, advance the later event's, as a Lamport clock does. This happens
 * even on one machine, because a new leader sends its first messages before it records its election.
 */
function sortCausally(events) {
  const queues = new Map(events.map(({ node }) => [node, []]));
  for (const event of events) queues.get(event.node).push(event);
  const pending = new Set(events.map(eventKey));
  const isBlocked = (event) => pending.has(causeKey(event));
  const sorted = [];
  while (sorted.length < events.length) {
    const heads = [...queues.values()].flatMap((queue) => queue.slice(0, 1));
    const [next] = heads.sort((a, b) => isBlocked(a) - isBlocked(b) || a.at - b.at);
    const previousAt = sorted.at(-1)?.at ?? next.at;
    if (previousAt - next.at < MAX_ADVANCE_MS) next.at = Math.max(next.at, previousAt);
    sorted.push(queues.get(next.node).shift());
    pending.delete(eventKey(next));
  }
  return sorted;
}

const eventKey = ({ kind, term, peer }) => `${kind} ${term} ${peer}`;

/** Return the key of the event on another node that may have caused this one, or null. */
function causeKey({ kind, term, peer, node }) {
  if (kind === "follows") return eventKey({ kind: "elected", term, peer });
  if (kind === "candidate") return eventKey({ kind: "transfer", term: term - 1, peer: node });
  return null;
}
