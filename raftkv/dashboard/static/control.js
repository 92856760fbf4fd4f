// Reads the state of the `raftkv playground` process, and sends it commands (playground/server.py).

import { clusterDiagram } from "./cluster.js";
import { pollWhileVisible } from "./dom.js";
import { send } from "./http.js";
import { connect, scheduleRedraw } from "./model.js";

export const playground = { nodes: [], cuts: [], load: {}, stories: [], story: null };

async function applyState(response) {
  const state = await response.json();
  // A newer state has already arrived.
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

// Failures are ignored, because the health line says that the playground has ended.
pollWhileVisible(500, null, () =>
  send("/playground/state")
    .then(applyState)
    .catch(() => {}),
);
