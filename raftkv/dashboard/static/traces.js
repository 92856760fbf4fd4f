// The Traces view: replays recorded simulations step by step. sim/world/story.py defines the format.

import {
  button,
  card,
  columns,
  field,
  h,
  mutedText,
  notice,
  patchChildren,
  row,
  runAndReport,
  scrollArea,
  setChildren,
} from "./dom.js";
import { networkDiagram } from "./drawings.js";
import { send } from "./http.js";
import { playbackControls } from "./player.js";

const STEP_MS = 1500;
const MAX_TIMELINE_STEPS = 100;

export function tracesView(container, signal) {
  const [errorBox, scene, narration, timeline] = [
    h("div", { role: "alert" }),
    h("div"),
    h("div", { class: "story", "aria-live": "polite" }),
    h("div"),
  ];
  let [stories, story, steps] = [[], null, []];

  function selectTrace() {
    story = stories[traceSelect.selectedIndex];
    steps = story.steps.filter((step) => detailSelect.value === "all" || !step.message);
    slider.max = steps.length;
    goToStep(0);
  }
  function goToStep(stepNumber) {
    slider.value = stepNumber;
    const playedSteps = steps.slice(0, slider.valueAsNumber);
    const isEnd = playedSteps.length === steps.length;
    patchChildren(
      scene,
      card(
        story.title || "Trace",
        traceDiagram(story, playedSteps, isEnd),
        Object.keys(story.last_logs).length > 0 &&
          mutedText("Boxes: the entries of a log, with their terms. Filled ones are committed."),
      ),
    );
    patchChildren(
      narration,
      mutedText(`Step ${playedSteps.length} of ${steps.length}${isEnd ? ". The end." : ""}`),
      h("p", {}, playedSteps.length > 0 && describeStep(playedSteps.at(-1))),
      isEnd && story.failure && notice("bad", story.failure),
    );
    const lines = playedSteps
      .slice(-MAX_TIMELINE_STEPS)
      .reverse()
      .map((step) =>
        h("li", {}, h("time", {}, `${(step.at_ms / 1000).toFixed(3)} s`), " ", describeStep(step)),
      );
    patchChildren(
      timeline,
      card("Timeline", scrollArea("Steps, newest first", h("ol", { class: "timeline" }, lines))),
    );
  }
  async function loadTraces(options) {
    stories = [...(await (await send("/playground/traces", options)).json()).stories, ...stories];
    setChildren(
      traceSelect,
      stories.map(({ title }) => h("option", {}, title)),
    );
    selectTrace();
  }

  const traceSelect = h("select", { onchange: selectTrace });
  const detailSelect = h(
    "select",
    { onchange: selectTrace },
    h("option", { value: "all" }, "Events and messages"),
    h("option", {}, "Only events"),
  );
  const slider = h("input", { type: "range", min: 0, oninput: () => goToStep(slider.value) });
  const fileInput = h("input", {
    type: "file",
    onchange: () =>
      fileInput.files[0] &&
      runAndReport(errorBox, () => loadTraces({ method: "POST", body: fileInput.files[0], timeout: 60_000 })),
  });
  const controls = row(
    button("Back", () => goToStep(slider.valueAsNumber - 1)),
    playbackControls(
      signal,
      () => STEP_MS,
      () => goToStep(slider.valueAsNumber + 1),
      () => slider.valueAsNumber >= steps.length,
    ),
    field("Step", slider, { class: "wide" }),
  );
  const hint = mutedText(
    "Record one with raftkv simulate --record, raftkv compare --record, or pytest --raftkv-record.",
  );
  setChildren(
    container,
    card(
      "Recorded traces",
      row(field("Trace", traceSelect), field("Show", detailSelect), field("Open a file", fileInput)),
      hint,
      errorBox,
    ),
    columns(scene, card("What happens", narration, controls)),
    timeline,
  );
  runAndReport(errorBox, loadTraces);
}

function describeStep({ node, text, message, others }) {
  const isReply = Object.values(others).some((isAccepted) => isAccepted !== null);
  return message
    ? `${node} ${isReply ? "←" : "→"} ${Object.keys(others).join(", ")}, ${message}: ${text}`
    : text;
}

function traceDiagram(story, playedSteps, isEnd) {
  const logs = isEnd ? story.last_logs : (playedSteps.at(-1)?.logs ?? story.first_logs);
  const nodes = story.lanes.map((name) => {
    const state = playedSteps.findLast((step) => step.node === name && step.state)?.state ?? "running";
    return { name, state: logs[name]?.leads ? "leader" : state, log: logs[name] };
  });
  const { node, others = {} } = playedSteps.at(-1) ?? {};
  const links = Object.entries(others).map(([other, isAccepted]) =>
    isAccepted === null
      ? { from: node, to: other, tone: "" }
      : { from: other, to: node, tone: isAccepted ? "good" : "bad" },
  );
  return networkDiagram(nodes, links);
}
