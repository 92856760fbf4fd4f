// Recorded simulations, step by step. The format is that of sim/world/story.py.

import {
  button,
  card,
  columns,
  field,
  fill,
  h,
  notice,
  quiet,
  report,
  row,
  scrolling,
  update,
} from "./dom.js";
import { network } from "./drawings.js";
import { send } from "./http.js";
import { player } from "./player.js";

const STEP_MS = 1500;
const EARLIER_STEPS = 100;

export function tracesView(place, signal) {
  const [failure, scene, text, earlier] = [
    h("div", { role: "alert" }),
    h("div"),
    h("div", { class: "story", "aria-live": "polite" }),
    h("div"),
  ];
  let [stories, story, steps] = [[], null, []];

  function choose() {
    story = stories[choice.selectedIndex];
    steps = story.steps.filter((step) => detail.value === "all" || !step.message);
    position.max = steps.length;
    go(0);
  }
  function go(to) {
    position.value = to;
    const done = steps.slice(0, position.valueAsNumber);
    const isEnd = done.length === steps.length;
    update(
      scene,
      card(
        story.title || "Trace",
        pictureAfter(story, done, isEnd),
        Object.keys(story.last_logs).length > 0 &&
          quiet("Boxes: the entries of a log, with their terms. Filled ones are committed."),
      ),
    );
    update(
      text,
      quiet(`Step ${done.length} of ${steps.length}${isEnd ? ". The end." : ""}`),
      h("p", {}, done.length > 0 && sentence(done.at(-1))),
      isEnd && story.failure && notice("bad", story.failure),
    );
    const lines = done
      .slice(-EARLIER_STEPS)
      .reverse()
      .map((step) => h("li", {}, h("time", {}, `${(step.at_ms / 1000).toFixed(3)} s`), " ", sentence(step)));
    update(
      earlier,
      card("Timeline", scrolling("Steps, newest first", h("ol", { class: "timeline" }, lines))),
    );
  }
  async function add(options) {
    stories = [...(await (await send("/playground/traces", options)).json()).stories, ...stories];
    fill(
      choice,
      stories.map(({ title }) => h("option", {}, title)),
    );
    choose();
  }

  const choice = h("select", { onchange: choose });
  const detail = h(
    "select",
    { onchange: choose },
    h("option", { value: "all" }, "Events and messages"),
    h("option", {}, "Only events"),
  );
  const position = h("input", { type: "range", min: 0, oninput: () => go(position.value) });
  const file = h("input", {
    type: "file",
    onchange: () =>
      file.files[0] && report(failure, () => add({ method: "POST", body: file.files[0], timeout: 60_000 })),
  });
  const controls = row(
    button("Back", () => go(position.valueAsNumber - 1)),
    player(
      signal,
      () => STEP_MS,
      () => go(position.valueAsNumber + 1),
      () => position.valueAsNumber >= steps.length,
    ),
    field("Step", position, { class: "wide" }),
  );
  const hint = quiet(
    "Record one with raftkv simulate --record, raftkv compare --record, or pytest --raftkv-record.",
  );
  fill(
    place,
    card(
      "Recorded traces",
      row(field("Trace", choice), field("Show", detail), field("Open a file", file)),
      hint,
      failure,
    ),
    columns(scene, card("What happens", text, controls)),
    earlier,
  );
  report(failure, add);
}

function sentence({ node, text, message, others }) {
  const isReply = Object.values(others).some((each) => each !== null);
  return message
    ? `${node} ${isReply ? "←" : "→"} ${Object.keys(others).join(", ")}, ${message}: ${text}`
    : text;
}

function pictureAfter(story, done, isEnd) {
  const logs = isEnd ? story.last_logs : (done.at(-1)?.logs ?? story.first_logs);
  const nodes = story.lanes.map((name) => {
    const state = done.findLast((step) => step.node === name && step.state)?.state ?? "running";
    return { name, state: logs[name]?.leads ? "leader" : state, log: logs[name] };
  });
  const { node, others = {} } = done.at(-1) ?? {};
  const links = Object.entries(others).map(([other, isAccepted]) =>
    isAccepted === null
      ? { from: node, to: other, tone: "" }
      : { from: other, to: node, tone: isAccepted ? "good" : "bad" },
  );
  return network(nodes, links);
}
