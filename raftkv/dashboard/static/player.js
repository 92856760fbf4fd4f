// Plays the steps of a story or a trace by itself, at a speed that the user chooses.

import { button, field, h, pollWhileVisible } from "./dom.js";

/**
 * Returns the controls. `advance` goes to the next step, and `isOver` returns whether there is none. At
 * normal speed, a step takes `stepMs`.
 */
export function playbackControls(signal, stepMs, advance, isFinished) {
  let [isPlaying, isBusy, lastStepAt] = [false, false, Date.now()];

  function setPlaying(value) {
    [isPlaying, playButton.textContent] = [value, value ? "Pause" : "Play"];
  }
  async function step() {
    if (isBusy || isFinished()) return;
    [isBusy, nextButton.ariaDisabled] = [true, "true"];
    await advance();
    [isBusy, lastStepAt] = [false, Date.now()];
  }
  function tick() {
    if (isPlaying && isFinished()) setPlaying(false);
    playButton.ariaDisabled = isFinished() ? "true" : null;
    nextButton.ariaDisabled = isBusy ? "true" : playButton.ariaDisabled;
    if (isPlaying && Date.now() - lastStepAt >= stepMs() / speed.value) step();
  }
  const nextButton = button("Next", step, { class: "main" });
  const playButton = button("Play", () => setPlaying(!isPlaying && !isFinished()));
  const speed = h(
    "select",
    {},
    [1, 2, 5, 50].map((value) => h("option", { value }, `${value}×`)),
  );
  pollWhileVisible(20, signal, tick);
  return [nextButton, playButton, field("Speed", speed)];
}
