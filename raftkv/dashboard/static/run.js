// Shows a run of real consensus nodes in virtual time, and lets the student choose its next action.
//
// The page knows no rule of the algorithm. It sends the run's whole list of actions to the playground, and
// draws the frame that comes back (sim/explain/frames.py).

import { buildQuery } from "./bytes.js";
import {
  badge,
  button,
  card,
  h,
  mutedText,
  notice,
  patchChildren,
  row,
  scrollArea,
  setChildren,
  stepButton,
} from "./dom.js";
import { formatState, networkDiagram } from "./drawings.js";
import { send } from "./http.js";
import { chooseColumns, logFromTerms } from "./log.js";
import { playbackControls } from "./player.js";
import { termTone } from "./replication.js";
import { replaceQuery } from "./shell.js";

export const ALGORITHMS = { raft: "Raft", paxos: "Paxos", zab: "Zab" };

const STEP_MS = 2500;
const LOG_COLUMN_COUNT = 6; // as in style.css
const NARROW = "(width < 60rem)"; // as in style.css
const MAX_WRITES_SHOWN = 3;
// Browsers ignore changes of the URL that come too quickly.
const URL_DELAY_MS = 100;
const ANSWERS = {
  waiting: ["warn", "no answer yet"],
  ok: ["good", "answered: OK"],
  failed: ["bad", "answered: not applied"],
  unknown: ["finished", "outcome unknown"],
};

export const runLink = (query) => `#lessons?${buildQuery(query)}`;

const startsWith = (list, prefix) => prefix.every((item, position) => item === list[position]);

/** Show the run that `query` describes. In one of the `lessons`, Next follows it until the student does otherwise. */
export function runPlayer(container, signal, query, lessons) {
  const lesson = lessons[query.lesson];
  const names = Object.keys(lessons);
  const lessonNumber = names.indexOf(query.lesson) + 1;
  const nextLesson = lesson && names[lessonNumber];
  const algorithm = query.algorithm ?? "raft";
  const nodes = lesson?.nodes ?? Number(query.nodes ?? 3);
  const firstActions = query.actions?.split(".").filter(Boolean) ?? lesson?.prelude ?? [];
  // A lesson's texts only describe runs that begin with its prelude.
  const parts = lesson && startsWith(firstActions, lesson.prelude) ? locateParts(lesson, algorithm) : [];
  const script = parts.length ? [...lesson.prelude, ...parts.flatMap((part) => part.actions)] : [];
  const firstStep = parts[0]?.start ?? 0;
  const [errorBox, narration, scene] = [
    h("div", { role: "alert" }),
    h("div", { class: "story", "aria-live": "polite" }),
    h("div", { class: "run-scene" }),
  ];
  let actions = [];
  let frame = null;
  let urlTimer = null;
  let fragment = location.hash;
  let queue = Promise.resolve();

  // "skip" delivers a heartbeat that the following "next" would have delivered in passing.
  const steps = () => actions.filter((action) => action !== "skip");
  const followsScript = () => startsWith(script, steps());
  const scriptedAction = () => followsScript() && script[steps().length];
  const nextAction = () => scriptedAction() || "next";
  const nextPart = () => followsScript() && parts.find(({ start }) => start > steps().length);
  const isFinished = () => frame !== null && !frame.actions.includes(nextAction());

  /** Once earlier clicks are done, show the actions that `choose()` returns, if any. False means failure. */
  function go(choose) {
    return (queue = queue.then(async () => {
      const chosen = choose();
      if (!chosen || signal.aborted) return;
      try {
        const json = { algorithm, nodes, actions: chosen };
        frame = await (await send("/playground/frame", { method: "POST", json, timeout: 60_000 })).json();
        actions = chosen;
        setChildren(errorBox);
      } catch (error) {
        const reason = error.status ? error.message : "The playground doesn't respond. Is it still running?";
        setChildren(errorBox, notice("bad", reason));
        return false;
      }
      draw();
      clearTimeout(urlTimer);
      urlTimer = setTimeout(saveInUrl, URL_DELAY_MS);
    }));
  }
  // Doing by hand what Next would do stays in the lesson.
  const asScripted = (action) => (scriptedAction() === "next" && frame.same_as_next[action]) || action;
  const withAction = (action) => frame?.actions.includes(action) && [...actions, asScripted(action)];
  const perform = (action) => go(() => withAction(action));
  const performOn = (verb, item) => go(() => withAction(`${verb}-${findLabel(item, frame.pending)}`));

  function saveInUrl() {
    // A link changes the fragment a moment before `signal` aborts.
    if (signal.aborted || location.hash !== fragment) return;
    replaceQuery(buildQuery({ lesson: query.lesson, algorithm, nodes, actions: actions.join(".") }));
    fragment = location.hash;
  }

  function draw() {
    const hadFocus = scene.contains(document.activeElement);
    const actionButton = (text, action, label) =>
      frame.actions.includes(action) &&
      button(text, () => perform(action), { "aria-label": label, "data-subject": action });
    patchChildren(narration, lessonText(), stepText(frame, stepTitle(), isFinished()));
    patchChildren(
      scene,
      networkCard(frame, perform),
      pendingCard(frame, performOn),
      nodesCard(frame, actionButton),
    );
    backButton.ariaDisabled = actions.length > firstStep ? null : "true";
    nextPartButton.ariaDisabled = nextPart() ? null : "true";
    // The button of a delivered message is gone.
    if (hadFocus && !scene.contains(document.activeElement)) playback[0].focus();
  }

  function lessonText() {
    if (!parts.length)
      return h("p", {}, "Choose Next, or act yourself: write, drop a message, or kill a node.");
    if (!startsWith(steps(), script))
      return h(
        "p",
        {},
        followsScript()
          ? parts.findLast(({ start }) => start <= steps().length).text
          : "You have left the lesson, and are on your own. Back leads to it again.",
      );
    const { text, is_exercise } = parts.at(-1);
    const offer = nextLesson && `Go on to lesson ${lessonNumber + 1}: ${lessons[nextLesson].title}`;
    return h(
      "p",
      {},
      followsScript() || is_exercise ? text : "The lesson is over, and you are on your own.",
      offer && [" ", h("a", { href: runLink({ lesson: nextLesson }) }, offer)],
    );
  }

  function stepTitle() {
    const number = steps().length - firstStep;
    if (!number) return "Start";
    return followsScript() ? `Step ${number} of ${script.length - firstStep}` : `Step ${number}`;
  }

  const playback = playbackControls(
    signal,
    () => STEP_MS,
    () => go(() => (frame ? !isFinished() && [...actions, nextAction()] : firstActions)),
    isFinished,
  );
  const backButton = stepButton("Back", () => go(() => actions.length > firstStep && actions.slice(0, -1)));
  const nextPartButton = stepButton(
    "Next part",
    () => go(() => nextPart() && script.slice(0, nextPart().start)),
    {
      hidden: !parts.length && "",
    },
  );
  const algorithmLinks = Object.keys(lesson?.runs ?? {}).map((name) =>
    h(
      "a",
      {
        href: runLink({ lesson: query.lesson, algorithm: name }),
        "aria-current": name === algorithm && "true",
      },
      ALGORITHMS[name],
    ),
  );
  const title = lesson?.title ?? `Your own run with ${ALGORITHMS[algorithm] ?? "an unknown algorithm"}`;
  setChildren(
    container,
    h(
      "div",
      { class: "run" },
      card(
        title,
        algorithmLinks.length > 1 && row(algorithmLinks),
        narration,
        errorBox,
        row(backButton, playback.slice(0, 2), nextPartButton),
        row(
          playback[2],
          h("a", { href: "#lessons" }, "All lessons"),
          nextLesson && h("a", { href: runLink({ lesson: nextLesson }) }, "Next lesson"),
        ),
      ),
      scene,
    ),
  );
  scrollTo(0, 0);
  playback[0].focus();
  // On a phone, the page's header would take the place of the logs.
  go(() => firstActions).then(
    () => !signal.aborted && matchMedia(NARROW).matches && container.scrollIntoView(),
  );
}

/** Return the lesson's parts for `algorithm`, each with the number of actions before it as `start`. */
function locateParts(lesson, algorithm) {
  if (!Object.hasOwn(lesson.runs, algorithm)) return [];
  let end = lesson.prelude.length;
  return lesson.runs[algorithm].map((part) => ({
    ...part,
    start: (end += part.actions.length) - part.actions.length,
  }));
}

function stepText({ sentence, rule }, title, isFinished) {
  return h(
    "div",
    { class: "notice step" },
    h("small", {}, title, isFinished && ". Nothing more happens by itself."),
    h("p", {}, sentence),
    mutedText(
      rule.source,
      rule.function && [h("br"), h("code", {}, `consensus/${rule.file}: ${rule.function}`)],
    ),
  );
}

function networkCard({ nodes, pending, cuts, delivered }, perform) {
  const pairs = nodes.flatMap(({ name: from }, position) =>
    nodes.slice(position + 1).map(({ name: to }) => ({
      from,
      to,
      isCut: cuts.some(([one, other]) => one === from && other === to),
    })),
  );
  const figures = nodes.map(({ name, role, term, timer_share }) => ({
    name,
    state: role,
    detail: `term ${term}`,
    progress: role !== "leader" && timer_share,
  }));
  const links = pairs.map(({ from, to, isCut }) => ({ from, to, tone: isCut ? "bad both-ways" : "idle" }));
  const messages = pending.flatMap(({ from, to }, position) =>
    from ? { from, to, label: position + 1 } : [],
  );
  const linkButtons = pairs.map(({ from, to, isCut }) =>
    button(`${from}–${to}`, () => perform(`${isCut ? "heal" : "cut"}-${from}-${to}`), {
      class: "bad",
      "aria-label": `Cut ${from}–${to}`,
      "aria-pressed": String(isCut),
    }),
  );
  return card(
    "Network",
    networkDiagram(figures, [...links, ...(delivered ? [{ ...delivered, tone: "message" }] : [])], {
      messages,
    }),
    mutedText("Ring: election timer. Arrow: last delivery."),
    row(h("small", {}, "Cut or heal:"), linkButtons),
  );
}

/** Return the label that `item` has now. Labels number similar messages, so an earlier click may change it. */
function findLabel(item, pending) {
  const content = ({ label, ...rest }) => JSON.stringify(rest);
  const equal = pending.filter((other) => content(other) === content(item));
  return (equal.find(({ label }) => label === item.label) ?? equal.at(-1))?.label;
}

function pendingCard({ pending, writes, actions }, performOn) {
  const items = pending.map((item, position) => {
    const { label, from, to, type, node, fields } = item;
    const title = node ? `Disk write of ${node}` : `${from} → ${to} ${type}`;
    // The next message moves under the pointer, and a quick click is meant for it.
    const itemButton = (text, verb) =>
      actions.includes(`${verb}-${label}`) &&
      stepButton(text, () => performOn(verb, item), { "aria-label": `${text} ${position + 1}: ${title}` });
    return h(
      "li",
      { "data-subject": label },
      h("div", {}, badge(node ? "finished" : "", position + 1), " ", h("strong", {}, title)),
      itemButton("Deliver", "deliver"),
      itemButton("Drop", "drop"),
      itemButton("Finish", "disk"),
      h("code", {}, fields.join(" ")),
    );
  });
  const clients = writes
    .slice(-MAX_WRITES_SHOWN)
    .map(({ text, node, answer, is_in_a_log }) =>
      h(
        "li",
        {},
        `Client with ${text} at ${node} `,
        badge(...ANSWERS[answer]),
        !is_in_a_log && [" ", badge("bad", "in no log")],
      ),
    );
  return card(
    "In flight",
    scrollArea(
      "Messages and disk writes, oldest first",
      items.length ? h("ol", { class: "pending" }, items) : mutedText("Nothing."),
    ),
    clients.length > 0 && h("ul", { class: "clients" }, clients),
  );
}

function nodesCard({ nodes }, actionButton) {
  const logs = [...nodes, ...nodes.filter(hasReplacedEntries).map(({ disk }) => disk)].map(({ log }) =>
    logFromTerms(
      log.map(({ term }) => term),
      log.filter(({ is_committed }) => is_committed).length,
    ),
  );
  const columns = chooseColumns(logs, LOG_COLUMN_COUNT);
  const indexes = columns.map(({ first, last }) => h("span", {}, first === last && first));
  const heading = h(
    "div",
    { class: "run-node quiet", "aria-hidden": "true" },
    ["Node", "Term, vote", "Let its timer expire"].map((text) => h("span", {}, text)),
    h("div", { class: "run-log" }, indexes),
    h("span", {}, "Applied"),
  );
  const legendItem = (className, text) => h("span", {}, h("span", { class: `log-entry ${className}` }), text);
  return h(
    "section",
    { "aria-label": "Nodes and their logs" },
    heading,
    nodes.map((node) => nodeRow(node, columns, actionButton)),
    h(
      "div",
      { class: "log-legend quiet" },
      "A box is a log entry: its write, and its term.",
      legendItem("", "only in memory"),
      legendItem("on-disk", "on disk"),
      legendItem("on-disk committed", "the node knows that it is committed"),
    ),
  );
}

/** Return whether the node's disk still has entries that it has replaced in its memory. */
const hasReplacedEntries = ({ log, disk }) => disk.log.some((_, position) => !log[position]?.is_on_disk);
const formatVote = ({ term, vote }) => `term ${term}, ${vote ? `vote ${vote}` : "no vote"}`;

function nodeRow(node, columns, actionButton) {
  const { name, role, log, disk, applied, timer_ms } = node;
  const timerText = `${role === "leader" ? "Send in" : "Election"} ${timer_ms} ms`;
  return h(
    "div",
    { class: "run-node", "data-subject": name },
    h("span", {}, h("strong", {}, name), " ", h("span", { class: `log-role ${role}` }, formatState(role))),
    h(
      "span",
      { class: "run-vote" },
      formatVote(node),
      formatVote(disk) !== formatVote(node) && h("small", {}, `disk: ${formatVote(disk)}`),
    ),
    h("span", {}, actionButton(timerText, `timer-${name}`, `${timerText}: let the timer of ${name} expire`)),
    logRow(log, columns),
    h("code", {}, applied ?? "–"),
    h(
      "span",
      {},
      actionButton("Kill", `kill-${name}`, `Kill ${name}`),
      actionButton("Restart", `restart-${name}`, `Restart ${name}`),
      actionButton("Write", `write-${name}`, `Write at ${name}`),
    ),
    hasReplacedEntries(node) &&
      h("div", { class: "run-disk" }, h("span", {}, `Still on ${name}'s disk:`), logRow(disk.log, columns)),
  );
}

function logRow(log, columns) {
  return h(
    "div",
    { class: "run-log" },
    columns
      .filter(({ first }) => first <= log.length)
      .map(({ first, last }) => (first < last ? h("span", { class: "log-gap" }, "⋯") : logEntry(log, first))),
  );
}

function logEntry(log, index) {
  const { text, term, is_on_disk, is_committed } = log[index - 1];
  const state = `${is_on_disk ? "on disk" : "only in memory"}${is_committed ? ", committed" : ""}`;
  const label = `Entry ${index}: ${text}, term ${term}, ${state}`;
  const className = `log-entry ${termTone(term)}${is_on_disk ? " on-disk" : ""}${is_committed ? " committed" : ""}`;
  return h(
    "span",
    { class: className, role: "img", "aria-label": label, title: label },
    text,
    h("small", {}, `term ${term}`),
  );
}
