// Client for the playground's control API (playground/server.py): polls its state and sends commands.

import { pollWhileVisible } from "./dom.js";
import { send } from "./http.js";
import { cluster, connect, scheduleRedraw } from "./model.js";

export const playground = { nodes: [], cuts: [], load: {}, stories: [], story: null };

async function applyState(response) {
  const state = await response.json();
  // Ignore a response that arrives out of order.
  if (state.at < playground.at) return;
  if (state.run !== playground.run) connect(state.nodes.map((node) => node.url));
  Object.assign(playground, state);
  cluster.faults = describeFaults(state, cluster.faults);
  scheduleRedraw();
}

export const sendCommand = (name, json = {}) =>
  send(`/playground/${name}`, { method: "POST", json, timeout: 120_000 }).then(applyState);

/** Return the value of `cluster.faults` (see model.js). */
function describeFaults({ nodes, cuts }, previous) {
  const isActive =
    cuts.length > 0 || nodes.some((node) => node.killed || node.paused || node.slow || node.full);
  const repairedAt = previous?.isActive ? Date.now() : previous?.repairedAt;
  return {
    states: Object.fromEntries(
      nodes.map(({ name, killed, paused }) => [name, killed ? "killed" : paused && "paused"]),
    ),
    isCut: (from, to) => cuts.some((cut) => cut[0] === from && cut[1] === to),
    isActive,
    repairedAt: isActive ? undefined : repairedAt,
  };
}

// If the playground has stopped, its faults are unknown, and the health banner says that no node responds.
pollWhileVisible(500, null, () =>
  send("/playground/state")
    .then(applyState)
    .catch(() => (cluster.faults = null)),
);
