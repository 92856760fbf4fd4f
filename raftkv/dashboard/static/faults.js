// The playground's main view: fault injection, and a write load that shows how the faults affect clients.

import { showErrors } from "./actions.js";
import { charts, clusterDiagram, logCard, nodeTable, shardsCard, timeline } from "./cluster.js";
import { playground, sendCommand } from "./control.js";
import {
  badge,
  button,
  card,
  columns,
  field,
  formatCount,
  formatNumber,
  h,
  mutedText,
  notice,
  patchChildren,
  row,
  selectOptions,
  setChildren,
  showDialog,
  table,
} from "./dom.js";
import { subscribe } from "./model.js";

export function faultsView(container, signal) {
  const [errorBox, content] = [h("div", { role: "alert" }), h("div", { class: "stack" })];
  const runCommand = (name, fields) => showErrors(errorBox, () => sendCommand(name, fields));
  setChildren(container, errorBox, content);
  subscribe(signal, () => {
    const storyNotice =
      playground.story &&
      notice(
        "",
        "This cluster belongs to a story. ",
        button("Start a new cluster", () => runCommand("reset")),
      );
    patchChildren(
      content,
      toolbar(runCommand),
      columns(
        clusterDiagram((name) => offerFaults(name, runCommand)),
        logCard(),
      ),
      columns(faultsCard(runCommand, storyNotice), loadCard(runCommand)),
      nodeTable(),
      columns(timeline(), charts()),
      shardsCard(),
    );
  });
}

function toolbar(runCommand) {
  const { is_running } = playground.load;
  const toggleLoad = () => runCommand("load", { is_on: !is_running });
  return h(
    "div",
    { class: "row toolbar" },
    button(is_running ? "Stop writing" : "Start writing", toggleLoad, { class: "main" }),
    repairButton(runCommand),
    // A node can be started from the diagram or from the table, and a window may show only one of them.
    describeExits()
      ? h("strong", {}, describeExits())
      : h("span", {}, "Click a node to kill, pause or isolate it."),
  );
}

/** Say why nodes have exited by themselves, or return "". */
const describeExits = () =>
  playground.nodes
    .filter(({ exit }) => exit)
    .map(({ exit, full }) => `${exit}. ${full ? "Turn off Full, and start" : "Start"} it again.`)
    .join(" ");

/** Show a node's faults in a dialog, which closes when one is chosen. */
function offerFaults(name, runCommand) {
  const node = playground.nodes.find((node) => node.name === name);
  const targets = playground.nodes.map((node) => node.name);
  function choose(command, fields) {
    dialog.close();
    runCommand(command, fields);
  }
  const dialog = h(
    "dialog",
    { "aria-label": `Faults of ${name}` },
    h("h2", {}, `Faults of ${name}`),
    h("h3", {}, "Process"),
    row(processButtons(node, choose)),
    h("h3", {}, "Disk"),
    row(diskButtons(node, choose)),
    h("h3", {}, "Network"),
    row(button("Cut all its links", () => choose("cut", { sources: [name], targets, both_ways: true }))),
    h(
      "footer",
      {},
      row(
        button("Close", () => dialog.close(), { autofocus: "" }),
        repairButton(choose),
      ),
    ),
  );
  showDialog(dialog);
}

/** Return three buttons in every state, so that none of them moves. */
function processButtons({ name, killed, paused }, runCommand) {
  const processButton = (text, action, { isRepair, isDisabled } = {}) =>
    button(text, () => isDisabled || runCommand("node", { name, action }), {
      class: isRepair ? "process main" : "process",
      "aria-label": `${text} ${name}`,
      "aria-disabled": isDisabled && "true",
    });
  return [
    killed ? processButton("Start", "restart", { isRepair: true }) : processButton("Kill", "kill"),
    paused
      ? processButton("Resume", "resume", { isRepair: true })
      : processButton("Pause", "pause", { isDisabled: killed }),
    processButton("Restart", "restart", { isDisabled: killed }),
  ];
}

function diskButtons({ name, slow, full }, runCommand) {
  const diskButton = (text, fault, isOn) =>
    button(text, () => runCommand("disk", { name, fault, is_on: !isOn }), {
      class: "warn",
      "aria-label": `${text} disk of ${name}`,
      "aria-pressed": String(isOn),
    });
  return [diskButton("Slow", "slow", slow), diskButton("Full", "full", full)];
}

const repairButton = (runCommand) =>
  button("Repair everything", () => runCommand("repair"), { class: "main good" });

function faultsCard(runCommand, note) {
  const rows = playground.nodes.map((node) => [
    h("strong", {}, node.name),
    processButtons(node, runCommand),
    diskButtons(node, runCommand),
  ]);
  const names = playground.nodes.map((node) => node.name);
  const nodeSelect = (label, id, values) => field(label, h("select", { id }, selectOptions(values)));
  const cutButton = (text, both_ways) =>
    button(text, () => {
      const [from, to] = ["from", "to"].map((id) => document.getElementById(id).value);
      runCommand("cut", { sources: [from], targets: names.includes(to) ? [to] : names, both_ways });
    });
  const cutCount = playground.cuts.length;
  return card(
    "Break something",
    table("Faults", ["Node", "Process", "Disk"], rows),
    row(
      nodeSelect("Link from", "from", names),
      nodeSelect("to", "to", ["all others", ...names]),
      cutButton("Cut one way", false),
      cutButton("Cut both ways", true),
    ),
    mutedText(cutCount ? `Cut: ${formatCount(cutCount, "one-way link")}.` : "No link is cut."),
    h("div", { role: "alert" }, describeExits() && notice("bad", describeExits())),
    note,
  );
}

export function writeOutcomeTable() {
  const { acknowledged, failed, unknown } = playground.load;
  const rows = [
    [badge("good", "acknowledged"), formatNumber(acknowledged), "must never be lost"],
    [badge("bad", "failed"), formatNumber(failed), "certainly not applied"],
    [badge("warn", "unknown"), formatNumber(unknown), "possibly applied"],
  ];
  return table("Writes", ["Outcome", "Writes", "Meaning"], rows);
}

function loadCard(runCommand) {
  const { check } = playground.load;
  return card(
    "Load",
    mutedText("Clients write new keys through all nodes in turn, including dead ones, and never retry."),
    row(button("Check for lost writes", () => runCommand("check"))),
    writeOutcomeTable(),
    h("div", { role: "status" }, check && checkNotice(check)),
  );
}

const checkNotice = ({ is_good, text }) =>
  is_good === null ? notice("", text) : notice(is_good ? "good" : "bad", "Last check: ", text);
