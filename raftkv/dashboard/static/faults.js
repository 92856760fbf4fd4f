// The playground's main view: fault injection, and a write load that shows how the faults affect clients.

import { charts, clusterDiagram, nodeTable, shardsCard, timeline } from "./cluster.js";
import { playground, sendCommand } from "./control.js";
import {
  badge,
  button,
  card,
  columns,
  field,
  formatNumber,
  h,
  mutedText,
  notice,
  patchChildren,
  row,
  runAndReport,
  selectOptions,
  setChildren,
  table,
} from "./dom.js";
import { subscribe } from "./model.js";

export function faultsView(container, signal) {
  const [errorBox, content] = [h("div", { role: "alert" }), h("div", { class: "stack" })];
  const runCommand = (name, fields) => runAndReport(errorBox, () => sendCommand(name, fields));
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
      columns(clusterDiagram(), faultsCard(runCommand, storyNotice)),
      columns(loadCard(runCommand), timeline()),
      nodeTable(),
      charts(),
      shardsCard(),
    );
  });
}

function faultsCard(runCommand, note) {
  const rows = playground.nodes.map(({ name, killed, paused, slow, full }) => {
    const processButton = (text, action, attributes) =>
      button(text, () => runCommand("node", { name, action }), {
        "aria-label": `${text} ${name}`,
        ...attributes,
      });
    const diskButton = (text, fault, isOn) =>
      button(text, () => runCommand("disk", { name, fault, is_on: !isOn }), {
        class: "warn",
        "aria-label": `${text} disk of ${name}`,
        "aria-pressed": String(isOn),
      });
    const processButtons = killed
      ? processButton("Start", "restart", { class: "main" })
      : [
          processButton("Kill", "kill"),
          paused ? processButton("Resume", "resume", { class: "main" }) : processButton("Pause", "pause"),
          processButton("Restart", "restart"),
        ];
    return [
      h("strong", {}, name),
      processButtons,
      [diskButton("Slow", "slow", slow), diskButton("Full", "full", full)],
    ];
  });
  const names = playground.nodes.map((node) => node.name);
  const nodeSelect = (label, id, values) => field(label, h("select", { id }, selectOptions(values)));
  const cutButton = (text, both_ways) =>
    button(text, () => {
      const [from, to] = ["from", "to"].map((id) => document.getElementById(id).value);
      runCommand("cut", { sources: [from], targets: names.includes(to) ? [to] : names, both_ways });
    });
  const cuts = playground.cuts.map(([from, to]) => `${from} → ${to}`).join(", ");
  return card(
    "Break something",
    table("Faults", ["Node", "Process", "Disk"], rows),
    row(
      nodeSelect("Link from", "from", names),
      nodeSelect("to", "to", ["all others", ...names]),
      cutButton("Cut one way", false),
      cutButton("Cut both ways", true),
    ),
    mutedText(cuts ? `Cut: ${cuts}` : "No link is cut."),
    row(button("Repair everything", () => runCommand("repair"), { class: "main good" })),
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
  const { is_running, check } = playground.load;
  return card(
    "Load",
    mutedText("Clients write new keys through all nodes in turn, including dead ones, and never retry."),
    row(
      button(
        is_running ? "Stop writing" : "Start writing",
        () => runCommand("load", { is_on: !is_running }),
        {
          class: "main",
        },
      ),
      button("Check for lost writes", () => runCommand("check")),
    ),
    writeOutcomeTable(),
    h("div", { role: "status" }, check && notice(check.is_good ? "good" : "bad", "Last check: ", check.text)),
  );
}
