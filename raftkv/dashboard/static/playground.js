// Entry point for `raftkv playground`: the dashboard with fault injection, load, stories and lessons.

import { coordinationView } from "./coordination.js";
import { faultsView } from "./faults.js";
import { failedJobsBadge, jobsView } from "./jobs.js";
import { keysView } from "./keys.js";
import { lessonsView } from "./lessons.js";
import { operationsView } from "./operations.js";
import { startApp } from "./shell.js";
import { storiesView } from "./stories.js";

// Faults change the banner's text all the time. With a fixed height, it scrolls instead of moving the buttons.
Object.assign(document.getElementById("health"), { className: "fixed-height", tabIndex: 0 });

startApp({
  playground: { title: "Playground", show: faultsView, isIndependent: true },
  lessons: { title: "Lessons", show: lessonsView, isIndependent: true, isSimulated: true },
  stories: { title: "Stories", show: storiesView, isIndependent: true },
  keys: { title: "Keys", show: keysView },
  jobs: { title: "Jobs", show: jobsView, loadBadge: failedJobsBadge },
  coordination: { title: "Coordination", show: coordinationView },
  operations: {
    title: "Operations",
    show: (container, signal) => operationsView(container, signal, { hasFixedMembers: true }),
  },
});
