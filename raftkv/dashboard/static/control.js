// Client for the playground's control API (playground/server.py): polls its state and sends commands.

import { clusterDiagram } from "./cluster.js";
import { pollWhileVisible } from "./dom.js";
import { send } from "./http.js";
import { connect, scheduleRedraw } from "./model.js";

export const playground = { nodes: [], cuts: [], load: {}, stories: [], story: null };

async function applyState(response) {
  const state = await response.json();
  // Ignore a response that arrives out of order.
  if (state.at < playground.at) return;
  if (state.run !== playground.run) connect(state.nodes.map((node) => node.url));
  Object.assign(playground, state);
  scheduleRedraw();
}

export const sendCommand = (name, json = {}) =>
  send(`/playground/${name}`, { method: "POST", json, timeout: 120_000 }).then(applyState);

export const clusterDiagramWithFaults = () =>
  clusterDiagram(
    Object.fromEntries(
      playground.nodes.map(({ name, killed, paused }) => [name, killed ? "killed" : paused && "paused"]),
    ),
    playground.cuts,
  );

// Ignore errors, because the health banner already shows that the playground has stopped.
pollWhileVisible(500, null, () =>
  send("/playground/state")
    .then(applyState)
    .catch(() => {}),
);
