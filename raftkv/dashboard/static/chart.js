// A line chart of recent values, with a time axis, a value axis, and gaps where there is no data.

import { formatNumber, h } from "./dom.js";

const MIN_SPAN_S = 30;
// The positions of each axis's labels and grid lines, as fractions of its length.
const TICKS = [0, 0.5, 1];

/** Draw `points` ({ageS, value}), oldest first. A value of null is a gap. `unit` is for the labels. */
export function lineChart(label, points, unit) {
  const spanS = MIN_SPAN_S * Math.max(1, Math.ceil((points[0]?.ageS ?? 0) / MIN_SPAN_S));
  const top = roundUpForAxis(Math.max(0, ...points.map(({ value }) => value ?? 0)));
  const valueAxis = TICKS.map((fraction) => {
    const y = `${100 * (1 - fraction)}%`;
    return [
      h("line", { x2: "100%", y1: y, y2: y }),
      h("text", { x: -8, y, dy: 4 }, formatNumber(fraction * top), unit),
    ];
  });
  const timeAxis = TICKS.map((fraction) => {
    const x = `${100 * fraction}%`;
    const ageS = (1 - fraction) * spanS;
    return [
      h("line", { x1: x, x2: x, y2: "100%" }),
      h("text", { x, y: "100%", dy: 18 }, ageS ? `${ageS} s ago` : "now"),
    ];
  });
  const toCoordinates = ({ ageS, value }) => `${100 * (1 - ageS / spanS)},${100 * (1 - value / top)}`;
  // "h0" makes a single point visible, as a dot.
  const lines = splitAtGaps(points).map((run) =>
    h("path", { class: run.length === 1 && "dot", d: `M${run.map(toCoordinates).join(" ")} h0` }),
  );
  // Only the inner drawing is stretched to the card's width, so that the labels keep their size.
  return h(
    "svg",
    { class: "chart", role: "img", "aria-label": label },
    h("g", { class: "value-axis" }, valueAxis),
    h("g", { class: "time-axis" }, timeAxis),
    h("svg", { viewBox: "0 0 100 100", preserveAspectRatio: "none" }, lines),
  );
}

/** Round up to one of 2, 4, 6, 8, 10, 20, 40 and so on, whose halves are round numbers too. */
function roundUpForAxis(value) {
  const step = 2 * 10 ** Math.floor(Math.log10(Math.max(1, value)));
  return step * Math.max(1, Math.ceil(value / step));
}

/** Return the runs of consecutive points that have a value. */
function splitAtGaps(points) {
  const runs = [[]];
  for (const point of points) {
    if (point.value === null) runs.push([]);
    else runs.at(-1).push(point);
  }
  return runs.filter((run) => run.length);
}
