// SVG drawings: network diagram and shard ring. The page also gives their information as text.

import { h } from "./dom.js";

const NODE_RADIUS = 42;
const SIDE_PADDING = NODE_RADIUS + 16;
const SIDE_HEADING_HEIGHT = 46;
const SIDE_GAP = 28;
const TONE_COUNT = 6;

export const formatState = (state) => state.replace("pre_candidate", "pre-candidate").replace("_", " ");
export const groupTone = (index) => `tone-${index % TONE_COUNT}`;
export const pointOnCircle = (fraction, radius) => [
  Math.sin(fraction * 2 * Math.PI) * radius,
  -Math.cos(fraction * 2 * Math.PI) * radius,
];

/**
 * Draw `nodes` ({name, state, detail, fault, progress}) in a circle, connected by `links` ({from, to, tone}).
 *
 * A link with the tone "idle" has no arrowhead. With `sides` (see partition.js), each side has its own circle.
 * With `onSelect(name)`, the nodes are buttons. `progress`, from 0 to 1, is an arc around its node.
 * `messages` ({from, to, label}) are drawn on their way, the first ones nearest to their receivers.
 */
export function networkDiagram(nodes, links, { sides = [], onSelect, messages = [] } = {}) {
  const names = nodes.map((node) => node.name);
  const { positions, viewBox, background } = sides.length ? layOutSides(names, sides) : layOutCircle(names);
  const label = nodes.map((node) => `${node.name}: ${formatState(node.state)}`).join(", ") || "No nodes";
  return h(
    "svg",
    { class: "network", viewBox, role: onSelect ? "group" : "img", "aria-label": label },
    h("g", {}, background),
    h(
      "g",
      {},
      links.map(
        ({ from, to, tone }) =>
          positions.has(from) && positions.has(to) && arrow(positions.get(from), positions.get(to), tone),
      ),
    ),
    nodes.map((node) => nodeFigure(node, positions.get(node.name), onSelect)),
    messageFigures(messages, positions),
  );
}

function messageFigures(messages, positions) {
  return messages.map((message) => {
    const queue = messages.filter(({ from, to }) => from === message.from && to === message.to);
    const [[x, y], [toX, toY]] = [message.from, message.to].map((name) => positions.get(name));
    const gap = Math.hypot(toX - x, toY - y) - 2 * NODE_RADIUS;
    const distance = NODE_RADIUS + gap * (1 - (queue.indexOf(message) + 1) / (queue.length + 1));
    const degrees = (Math.atan2(toY - y, toX - x) * 180) / Math.PI;
    return h(
      "g",
      { class: "envelope", transform: `translate(${x} ${y}) rotate(${degrees}) translate(${distance} 15)` },
      h("path", { d: "M-12 -11H7L18 0 7 11H-12Z" }),
      h("text", { transform: `rotate(${-degrees})`, y: 5 }, message.label),
    );
  });
}

/** Return a legend for `links`. Of `texts`, which has a sentence for each tone, it has those that are drawn. */
export function describeLinks(links, texts) {
  return Object.entries(texts)
    .filter(([tone]) => links.some((link) => link.tone.split(" ").includes(tone)))
    .map(([, text]) => `${text} `);
}

function layOutCircle(names) {
  const radius = names.length > 1 ? Math.max(130, names.length * 26) : 0;
  const positions = new Map(names.map((name, index) => [name, pointOnCircle(index / names.length, radius)]));
  const edge = Math.max(130, radius) + NODE_RADIUS + 6;
  const bottom = Math.max(65, ...[...positions.values()].map(([, y]) => y)) + NODE_RADIUS + 26;
  return { positions, viewBox: `${-edge} ${-edge} ${2 * edge} ${edge + bottom}` };
}

/** Give each side a panel. Nodes that are on no known side share a last panel. */
function layOutSides(names, sides) {
  const others = names.filter((name) => !sides.some((side) => side.names.includes(name)));
  const panels = sides.map((side) => ({ ...side, tone: side.hasMajority ? "good" : "warn" }));
  if (others.length) panels.push({ names: others, title: "No response", votes: [], tone: "finished" });
  const radiusOf = ({ names }) => (names.length > 1 ? Math.max(82, names.length * 22) : 0);
  const height = SIDE_HEADING_HEIGHT + 2 * (Math.max(...panels.map(radiusOf)) + SIDE_PADDING) + 10;
  const panelsPerRow = panels.length > 4 ? Math.ceil(panels.length / 2) : panels.length;
  const positions = new Map();
  const background = [];
  let x = 0;
  let y = 0;
  let right = 0;
  for (const [number, panel] of panels.entries()) {
    if (number === panelsPerRow) {
      x = 0;
      y = height + SIDE_GAP;
    }
    const points = panel.names.map((_, index) => pointOnCircle(index / panel.names.length, radiusOf(panel)));
    const width = 2 * (Math.max(...points.map(([dx]) => dx)) + SIDE_PADDING);
    for (const [index, [dx, dy]] of points.entries())
      positions.set(panel.names[index], [x + width / 2 + dx, y + (SIDE_HEADING_HEIGHT + height) / 2 + dy]);
    background.push(sidePanel(panel, { x, y, width, height }, x > 0 && number < sides.length));
    right = Math.max(right, x + width);
    x += width + SIDE_GAP;
  }
  return { positions, viewBox: `0 0 ${right} ${y + height}`, background };
}

function sidePanel({ title, votes, tone }, { x, y, width, height }, hasDivider) {
  const zigzag = `l-10 ${height / 10} 10 ${height / 10}`.repeat(5);
  return h(
    "g",
    { class: `side ${tone}`, transform: `translate(${x} ${y})` },
    h("rect", { width, height, rx: 14 }),
    h("text", { class: "side-title", x: width / 2, y: 24 }, title),
    votes.map((text, line) => h("text", { x: width / 2, y: 42 + 14 * line }, text)),
    hasDivider && h("path", { d: `M${5 - SIDE_GAP / 2} 0${zigzag}` }),
  );
}

function nodeFigure({ name, state, detail, fault, progress }, position, onSelect) {
  const asButton = onSelect && {
    role: "button",
    tabindex: 0,
    "aria-haspopup": "dialog",
    onclick: () => onSelect(name),
    onkeydown(event) {
      if (event.key !== "Enter" && event.key !== " ") return;
      event.preventDefault();
      onSelect(name);
    },
  };
  return h(
    "g",
    { class: `node ${state}`, transform: `translate(${position})`, ...asButton },
    h("circle", { r: NODE_RADIUS }),
    h("text", { class: name.length < 7 && "name", y: -8 }, name.length > 11 ? `…${name.slice(-10)}` : name),
    h("text", { y: 8 }, formatState(state)),
    h("text", { y: 23 }, detail),
    fault && h("g", { class: "fault" }, h("text", { y: NODE_RADIUS + 14 }, fault)),
    progress > 0 &&
      h("circle", { class: "arc", r: NODE_RADIUS, pathLength: 1, "stroke-dasharray": `${progress} 1` }),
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
