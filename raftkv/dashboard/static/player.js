// Playback controls for stories, runs and traces: single steps, or autoplay at a selectable speed.

import { button, field, h, pollWhileVisible, stepButton } from "./dom.js";

/**
 * Return the Next, Play and Speed controls.
 *
 * `advance()` moves to the next step, `isFinished()` returns whether no steps remain, and `stepMs()` returns
 * a step's duration at normal speed. If `advance()` resolves to false, it has failed, and autoplay pauses.
 * `isWaiting()` returns whether a step is in progress that these controls may not have begun.
 */
export function playbackControls(signal, stepMs, advance, isFinished, isWaiting = () => false) {
  let [isPlaying, isBusy, lastStepAt] = [false, false, Date.now()];

  function setPlaying(value) {
    [isPlaying, playButton.textContent] = [value, value ? "Pause" : "Play"];
  }
  async function step() {
    if (isBusy || isWaiting() || isFinished()) return;
    [isBusy, nextButton.ariaDisabled] = [true, "true"];
    if ((await advance()) === false) setPlaying(false);
    [isBusy, lastStepAt] = [false, Date.now()];
  }
  function tick() {
    if (isPlaying && isFinished()) setPlaying(false);
    if (isWaiting()) lastStepAt = Date.now();
    playButton.ariaDisabled = isFinished() ? "true" : null;
    nextButton.ariaDisabled = isBusy || isWaiting() ? "true" : playButton.ariaDisabled;
    if (isPlaying && Date.now() - lastStepAt >= stepMs() / speed.value) step();
  }
  const nextButton = stepButton("Next", step, { class: "main" });
  const playButton = button("Play", () => setPlaying(!isPlaying && !isFinished()));
  const speed = h(
    "select",
    {},
    [1, 2, 5, 50].map((value) => h("option", { value }, `${value}×`)),
  );
  pollWhileVisible(20, signal, tick);
  return [nextButton, playButton, field("Speed", speed)];
}
