// Entry point for `raftkv playground`: the dashboard with fault injection, load, stories and traces.

import { coordinationView } from "./coordination.js";
import { faultsView } from "./faults.js";
import { failedJobsBadge, jobsView } from "./jobs.js";
import { keysView } from "./keys.js";
import { operationsView } from "./operations.js";
import { startApp } from "./shell.js";
import { storiesView } from "./stories.js";
import { tracesView } from "./traces.js";

// Faults change the banner's text all the time. With a fixed height, it scrolls instead of moving the buttons.
Object.assign(document.getElementById("health"), { className: "fixed-height", tabIndex: 0 });

startApp({
  playground: { title: "Playground", show: faultsView, isIndependent: true },
  stories: { title: "Stories", show: storiesView, isIndependent: true },
  traces: { title: "Traces", show: tracesView, isIndependent: true, isRecorded: true },
  keys: { title: "Keys", show: keysView },
  jobs: { title: "Jobs", show: jobsView, loadBadge: failedJobsBadge },
  coordination: { title: "Coordination", show: coordinationView },
  operations: {
    title: "Operations",
    show: (container, signal) => operationsView(container, signal, { hasFixedMembers: true }),
  },
});
