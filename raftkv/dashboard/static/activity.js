// The Activity view: the top sources of load and the slow requests, like `raftkv top` and `raftkv slow`.

import { requestJson } from "./api.js";
import {
  card,
  columns,
  formatNumber,
  h,
  mutedText,
  noWrap,
  notice,
  patchChildren,
  pollWhileVisible,
  setChildren,
  table,
} from "./dom.js";
import { reloadFailure } from "./live.js";
import { cluster } from "./model.js";
import { formatTime } from "./times.js";

const REFRESH_MS = 2000;
const MAX_SLOW_REQUESTS = 20;

export function activityView(container, signal) {
  if (!cluster.user.is_admin)
    return setChildren(
      container,
      card(
        "Activity",
        mutedText(`This needs the permission admin, which ${cluster.user.name} doesn't have.`),
      ),
    );
  const errorBox = h("div");
  const content = h("div", { class: "stack" });
  setChildren(container, errorBox, content);
  pollWhileVisible(REFRESH_MS, signal, async () => {
    try {
      patchChildren(content, renderActivity(await requestJson("/v1/activity")));
      patchChildren(errorBox);
    } catch (error) {
      patchChildren(errorBox, reloadFailure(error, content.hasChildNodes()));
    }
  });
}

function renderActivity({ nodes, users, clients, prefixes, slow, warnings: allWarnings }) {
  // Skip the warnings of reachable nodes, which the health banner already shows.
  const bannerWarnings = cluster.nodes.flatMap((node) => Object.values((node.isUp && node.warnings) || {}));
  const warnings = allWarnings.filter((text) => !bannerWarnings.includes(text));
  const total = Object.values(nodes).reduce((sum, count) => sum + count, 0);
  function rankingCard(title, heading, counts) {
    const rows = Object.entries(counts)
      .sort((a, b) => b[1] - a[1])
      .map(([name, count]) => [name, formatNumber(count), `${formatNumber((100 * count) / (total || 1))}%`]);
    return card(title, rows.length ? table(title, [heading, "Requests", "Share"], rows) : mutedText("None."));
  }
  return [
    warnings.length > 0 &&
      notice(
        "warn",
        warnings.map((text) => h("p", {}, `${text}.`)),
      ),
    mutedText(
      `Requests in the last minute: ${formatNumber(total)}. On a busy node, the numbers are estimates.`,
    ),
    columns(rankingCard("Busiest users", "User", users), rankingCard("Busiest clients", "Address", clients)),
    columns(
      rankingCard("Busiest prefixes", "Prefix", prefixes),
      rankingCard("Requests by node", "Node", nodes),
    ),
    card(
      "Slow requests",
      slow.length ? slowRequestTable(slow) : mutedText("No request has taken over 100 ms."),
    ),
  ];
}

function slowRequestTable(slow) {
  const headings = ["Time", "Node", "User", "Client", "Request", "Key", "Status", "Duration", "Spent on"];
  const rows = slow.slice(-MAX_SLOW_REQUESTS).map((entry) => [
    formatTime(entry.time),
    entry.node,
    entry.user,
    entry.client,
    entry.request,
    entry.key ?? "–",
    entry.status ?? "–",
    noWrap(`${formatNumber(entry.duration_ms)} ms`),
    Object.entries(entry.phases_ms)
      .map(([phase, ms]) => `${phase} ${formatNumber(ms)} ms`)
      .join(", "),
  ]);
  return h("div", { class: "records" }, table("Slow requests", headings, rows.reverse()));
}
