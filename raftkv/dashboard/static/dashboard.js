// Entry point of the dashboard that each node serves. Start reading here.

import { accountsView } from "./accounts.js";
import { activityView } from "./activity.js";
import { clusterView } from "./cluster.js";
import { coordinationView } from "./coordination.js";
import { servingNodeUrl } from "./http.js";
import { failedJobsBadge, jobsView } from "./jobs.js";
import { keysView } from "./keys.js";
import { connect } from "./model.js";
import { operationsView } from "./operations.js";
import { startApp } from "./shell.js";

connect([servingNodeUrl]);
startApp({
  cluster: { title: "Cluster", show: clusterView },
  keys: { title: "Keys", show: keysView },
  jobs: { title: "Jobs", show: jobsView, loadBadge: failedJobsBadge },
  coordination: { title: "Coordination", show: coordinationView },
  activity: { title: "Activity", show: activityView },
  access: { title: "Access", show: accountsView },
  operations: { title: "Operations", show: operationsView },
});
