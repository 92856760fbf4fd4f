// The Lessons view: a menu, and then either a run that the student drives, or a recorded trace.

import { showErrors } from "./actions.js";
import { card, columns, field, h, mutedText, row, setChildren } from "./dom.js";
import { send } from "./http.js";
import { ALGORITHMS, runLink, runPlayer } from "./run.js";
import { replaceQuery } from "./shell.js";
import { tracePlayer } from "./traces.js";

const loadJson = async (path, options) => (await send(path, options)).json();

/** `query` has `trace`, or a run's `lesson`, `algorithm`, `nodes` and `actions`, or nothing for the menu. */
export function lessonsView(container, signal, query) {
  const errorBox = h("div", { role: "alert" });
  const showTraces = async (options) => {
    const { stories } = await loadJson("/playground/traces", options);
    if (!stories.length) throw new Error("There is no recorded trace. Open a file under Lessons.");
    if (signal.aborted) return;
    // Otherwise a link to the menu would lead nowhere.
    replaceQuery("trace=1");
    tracePlayer(container, signal, stories);
  };
  setChildren(container, errorBox);
  showErrors(errorBox, async () => {
    if (query.trace) return showTraces();
    const lessons = await loadJson("/playground/lessons");
    if (signal.aborted) return;
    if (query.lesson && !Object.hasOwn(lessons, query.lesson))
      throw new Error("There is no such lesson. Choose one under Lessons.");
    if (query.lesson || query.algorithm || query.actions) return runPlayer(container, signal, query, lessons);
    const openFile = (file) =>
      showErrors(errorBox, () => showTraces({ method: "POST", body: file, timeout: 60_000 }));
    setChildren(container, errorBox, menu(lessons, openFile));
  });
}

function menu(lessons, openFile) {
  const lessonCard = ([name, { title, summary }], position) =>
    card(h("a", { href: runLink({ lesson: name }) }, `${position + 1}. ${title}`), h("p", {}, summary));
  const emptyRuns = [3, 5].map((nodes) =>
    row(
      Object.entries(ALGORITHMS).map(([algorithm, title]) =>
        h("a", { href: runLink({ algorithm, nodes }) }, `${title}, ${nodes} nodes`),
      ),
    ),
  );
  const fileInput = h("input", {
    type: "file",
    onchange: () => fileInput.files[0] && openFile(fileInput.files[0]),
  });
  return [
    mutedText("Step through raftkv's own consensus code, message by message. You can take over at any step."),
    columns(
      Object.entries(lessons).map(lessonCard),
      card("Your own run", emptyRuns),
      card(
        "A recorded simulation",
        field("Open a file", fileInput),
        mutedText(
          "Record one with raftkv simulate --record, raftkv compare --record, or pytest --raftkv-record.",
        ),
      ),
    ),
  ];
}
