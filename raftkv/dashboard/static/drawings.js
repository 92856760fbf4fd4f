// SVG drawings: network diagram, line chart and shard ring. The page also gives their information as text.

import { h } from "./dom.js";

const NODE_RADIUS = 42;
const TONE_COUNT = 6;
const MAX_LOG_ENTRIES = 6;

export const groupTone = (index) => `tone-${index % TONE_COUNT}`;
const pointOnCircle = (fraction, radius) => [
  Math.sin(fraction * 2 * Math.PI) * radius,
  -Math.cos(fraction * 2 * Math.PI) * radius,
];

/**
 * Draw `nodes` ({name, state, detail, fault, log}) in a circle, connected by `links` ({from, to, tone}).
 *
 * A link with the tone "idle" has no arrowhead.
 */
export function networkDiagram(nodes, links) {
  const radius = nodes.length > 1 ? Math.max(130, nodes.length * 26) : 0;
  const positions = new Map(
    nodes.map((node, index) => [node.name, pointOnCircle(index / nodes.length, radius)]),
  );
  const edge = Math.max(130, radius) + NODE_RADIUS + 6;
  const bottom = Math.max(65, ...[...positions.values()].map(([, y]) => y)) + NODE_RADIUS + 26;
  const label = nodes.map((node) => `${node.name}: ${node.state}`).join(", ") || "No nodes";
  return h(
    "svg",
    { viewBox: `${-edge} ${-edge} ${2 * edge} ${edge + bottom}`, role: "img", "aria-label": label },
    h(
      "g",
      {},
      links.map(
        ({ from, to, tone }) =>
          positions.has(from) && positions.has(to) && arrow(positions.get(from), positions.get(to), tone),
      ),
    ),
    nodes.map(({ name, state, detail, fault, log }) =>
      h(
        "g",
        { class: `node ${state}`, transform: `translate(${positions.get(name)})` },
        h("circle", { r: NODE_RADIUS }),
        h(
          "text",
          { class: name.length < 7 && "name", y: -8 },
          name.length > 11 ? `…${name.slice(-10)}` : name,
        ),
        h("text", { y: 8 }, state.replace("pre_candidate", "pre-candidate")),
        h("text", { y: 23 }, detail),
        fault && h("g", { class: "fault" }, h("text", { y: NODE_RADIUS + 16 }, fault)),
        log && logEntries(log),
      ),
    ),
  );
}

function arrow([x, y], [toX, toY], tone) {
  const end = Math.hypot(toX - x, toY - y) - NODE_RADIUS - 5;
  const degrees = (Math.atan2(toY - y, toX - x) * 180) / Math.PI;
  return h(
    "g",
    { class: `link ${tone}`, transform: `translate(${x} ${y}) rotate(${degrees}) translate(0 4)` },
    h("line", { x1: NODE_RADIUS + 5, x2: end }),
    tone !== "idle" && h("path", { d: `M${end - 7} -4 ${end} 0 ${end - 7} 4` }),
  );
}

/** Draw a log's last entries as boxes labeled with their terms. Committed entries are filled. */
function logEntries({ terms, committed }) {
  const first = Math.max(0, terms.length - MAX_LOG_ENTRIES);
  return terms.slice(first).map((term, index, { length }) => {
    const transform = `translate(${(index - length / 2) * 17} ${NODE_RADIUS + 5})`;
    const className = first + index < committed ? "entry committed" : "entry";
    return h(
      "g",
      { class: className, transform },
      h("rect", { width: 14, height: 16, rx: 2 }),
      h("text", { x: 7, y: 12 }, term),
    );
  });
}

/** Draw a line chart. Each point is [x from 0 to 1, value]. */
export function lineChart(label, points) {
  const maxValue = Math.max(1e-9, ...points.map(([, value]) => value));
  const line = points.map(([x, value]) => `${x * 100} ${98 - (value / maxValue) * 92}`);
  const d = points.length ? `M${points[0][0] * 100} 110 ${line.join(" ")} V110` : "";
  return h(
    "svg",
    { class: "chart", viewBox: "0 0 100 100", preserveAspectRatio: "none", role: "img", "aria-label": label },
    h("path", { d }),
  );
}

/** Draw each shard in its group's color. A moving shard also has a mark in its target group's color. */
export function shardRing({ groups, shards }) {
  // The first group has shorter marks, so that another group stands out even with a single shard.
  const isFirstGroup = (name) => name === groups[0].name;
  function mark(shard, group, inner, outer) {
    const [[x1, y1], [x2, y2]] = [inner, outer].map((radius) => pointOnCircle(shard / shards.length, radius));
    return h("line", { class: groupTone(groups.findIndex(({ name }) => name === group)), x1, y1, x2, y2 });
  }
  return h(
    "svg",
    { class: "ring", viewBox: "-135 -135 270 270", role: "img", "aria-label": "Shard ring" },
    h("text", { y: 4 }, `${shards.length} shards`),
    shards.map(({ shard, group }) => mark(shard, group, isFirstGroup(group) ? 84 : 66, 108)),
    shards.map(
      ({ shard, moves_to, wanted }) =>
        (moves_to || wanted) && mark(shard, moves_to || wanted, 113, moves_to ? 133 : 119),
    ),
  );
}
