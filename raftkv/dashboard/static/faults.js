// The playground's main view: buttons that break things, and a load that shows what clients notice.

import { charts, nodeTable, shards, timeline } from "./cluster.js";
import { command, pictureWithFaults, playground } from "./control.js";
import {
  badge,
  button,
  card,
  columns,
  field,
  fill,
  h,
  notice,
  number,
  options,
  quiet,
  report,
  row,
  table,
  update,
} from "./dom.js";
import { follow } from "./model.js";

export function faultsView(place, signal) {
  const [failure, content] = [h("div", { role: "alert" }), h("div", { class: "stack" })];
  const act = (name, fields) => report(failure, () => command(name, fields));
  fill(place, failure, content);
  follow(signal, () => {
    const leave =
      playground.story &&
      notice(
        "",
        "This is the cluster of a story. ",
        button("Start a new cluster", () => act("reset")),
      );
    update(
      content,
      columns(pictureWithFaults(), faults(act, leave)),
      columns(load(act), timeline()),
      nodeTable(),
      charts(),
      shards(),
    );
  });
}

function faults(act, note) {
  const rows = playground.nodes.map(({ name, killed, paused, slow, full }) => {
    const does = (text, action, more) =>
      button(text, () => act("node", { name, action }), { "aria-label": `${text} ${name}`, ...more });
    const disk = (text, fault, isOn) =>
      button(text, () => act("disk", { name, fault, is_on: !isOn }), {
        class: "warn",
        "aria-label": `${text} disk of ${name}`,
        "aria-pressed": String(isOn),
      });
    const process = killed
      ? does("Start", "restart", { class: "main" })
      : [
          does("Kill", "kill"),
          paused ? does("Resume", "resume", { class: "main" }) : does("Pause", "pause"),
          does("Restart", "restart"),
        ];
    return [h("strong", {}, name), process, [disk("Slow", "slow", slow), disk("Full", "full", full)]];
  });
  const names = playground.nodes.map((node) => node.name);
  const end = (label, id, values) => field(label, h("select", { id }, options(values)));
  const cut = (text, both_ways) =>
    button(text, () => {
      const [from, to] = ["from", "to"].map((id) => document.getElementById(id).value);
      act("cut", { sources: [from], targets: names.includes(to) ? [to] : names, both_ways });
    });
  const cuts = playground.cuts.map(([from, to]) => `${from} → ${to}`).join(", ");
  return card(
    "Break something",
    table("Faults", ["Node", "Process", "Disk"], rows),
    row(
      end("Link from", "from", names),
      end("to", "to", ["all others", ...names]),
      cut("Cut one way", false),
      cut("Cut both ways", true),
    ),
    quiet(cuts ? `Cut: ${cuts}` : "No link is cut."),
    row(button("Repair everything", () => act("repair"), { class: "main good" })),
    note,
  );
}

export function loadCounts() {
  const { acknowledged, failed, unknown } = playground.load;
  const rows = [
    [badge("good", "acknowledged"), number(acknowledged), "must never be lost"],
    [badge("bad", "failed"), number(failed), "certainly not applied"],
    [badge("warn", "unknown"), number(unknown), "perhaps applied"],
  ];
  return table("Writes", ["Outcome", "Writes", "Meaning"], rows);
}

function load(act) {
  const { is_running, check } = playground.load;
  return card(
    "Load",
    quiet("Clients write new keys through all nodes in turn, also through dead ones, and never retry."),
    row(
      button(is_running ? "Stop writing" : "Start writing", () => act("load", { is_on: !is_running }), {
        class: "main",
      }),
      button("Check for lost writes", () => act("check")),
    ),
    loadCounts(),
    h("div", { role: "status" }, check && notice(check.is_good ? "good" : "bad", "Last check: ", check.text)),
  );
}
