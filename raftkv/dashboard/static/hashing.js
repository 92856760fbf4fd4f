// The picture of consistent hashing: named keys on the ring, beside the same keys under hash % n.

import { badge, card, h, mutedText } from "./dom.js";
import { groupTone, pointOnCircle } from "./drawings.js";

const toneOf = (group) => groupTone(Number(group.slice(1)) - 1);
const hasMoved = ([before, after]) => before !== after;

/** `owners` has each shard's group. A key has its `shard`, and its groups [before, after] in both schemes. */
export function hashingCards({ owners, keys }) {
  const groups = [...new Set(owners)].sort();
  const summary = (scheme) => {
    const moved = keys.filter((key) => hasMoved(key[scheme]));
    return mutedText(
      moved.length ? `${moved.length} of ${keys.length} keys move.` : `${groups.length} groups.`,
    );
  };
  return [
    card(
      "On the ring",
      ring(owners, keys),
      h(
        "p",
        {},
        groups.map((group) => [badge(toneOf(group), group), " "]),
      ),
      summary("ring"),
    ),
    card("With hash % n", buckets(groups, keys), summary("modulo")),
  ];
}

const describeKey = (name, groups) => (hasMoved(groups) ? `${name} (from ${groups[0]})` : name);

function ring(owners, keys) {
  const arcs = owners.map((group, shard) => {
    const [[x1, y1], [x2, y2]] = [72, 96].map((radius) => pointOnCircle(shard / owners.length, radius));
    return h("line", { class: toneOf(group), x1, y1, x2, y2 });
  });
  const labels = keys.map(({ name, shard, ring }) => {
    const [[cx, cy], [x, y]] = [103, 114].map((radius) => pointOnCircle(shard / owners.length, radius));
    return h(
      "g",
      { class: `key ${toneOf(ring[1])} ${x < 0 ? "left" : "right"}${hasMoved(ring) ? " moved" : ""}` },
      h("circle", { cx, cy, r: 4 }),
      h("text", { x, y: y + 4 }, describeKey(name, ring)),
    );
  });
  const label = keys.map(({ name, ring }) => `${describeKey(name, ring)}: ${ring[1]}`).join(", ");
  return h(
    "svg",
    { class: "ring keys", viewBox: "-240 -130 480 260", role: "img", "aria-label": label },
    arcs,
    labels,
  );
}

function buckets(groups, keys) {
  const bucket = (group) =>
    h(
      "div",
      { class: toneOf(group) },
      h("dt", {}, group),
      keys
        .filter(({ modulo }) => modulo[1] === group)
        .map(({ name, modulo }) =>
          h("dd", { class: hasMoved(modulo) && "moved" }, describeKey(name, modulo)),
        ),
    );
  return h("dl", { class: "buckets" }, groups.map(bucket));
}
