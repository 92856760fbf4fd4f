// The Schedules card in the Jobs view.

import { read, write } from "./api.js";
import { buildQuery, displayBytes, getBytesField, percentEncode, prefixEnd } from "./bytes.js";
import { badge, confirmDialog, h } from "./dom.js";
import { liveCard, pageLinks, resultTable } from "./live.js";
import { hasPermission } from "./model.js";
import { relativeTime } from "./times.js";

const SCHEDULES_PER_PAGE = 50;
const HEADINGS = ["Schedule", "When", "Last run", "Result", "Next run", "Actions"];
const TONES = { succeeded: "good", running: "good", enqueued: "", failed: "bad" };

/** Return a card with the page of schedules at `cursor`. `actionButton` is defined in jobs.js. */
export const schedulesCard = (signal, cursor, actionButton) =>
  liveCard("Schedules", signal, async () => {
    const page = await read("/v1/schedules", { limit: SCHEDULES_PER_PAGE, cursor });
    const rows = page.schedules.map((schedule) => scheduleCells(schedule, actionButton));
    return [
      resultTable(page, "Schedules", HEADINGS, rows),
      pageLinks(cursor, page.cursor, (schedules) => `#jobs?${buildQuery({ schedules })}`),
    ];
  });

function scheduleCells(schedule, actionButton) {
  const [name, run] = [getBytesField(schedule, "name"), schedule.last_run];
  const prefix = `schedules/{${name}}/`;
  return [
    [
      h("a", { href: `#keys?${buildQuery({ prefix })}` }, displayBytes(name)),
      !schedule.has_scheduler && [" ", badge("bad", "no scheduler")],
      schedule.has_old_scheduler && [" ", badge("warn", "old scheduler")],
    ],
    [h("code", {}, schedule.cron), ` (${schedule.timezone})`],
    [relativeTime(run?.due) ?? "never", run?.manual && [" ", badge("", "manual")]],
    run && [
      badge(TONES[run.status] ?? "warn", run.status),
      " ",
      run.error?.slice(0, 200),
      taskLink(name, run),
    ],
    [
      schedule.paused_since
        ? [badge("warn", "paused"), " ", relativeTime(schedule.paused_since)]
        : relativeTime(schedule.next_run),
      schedule.late && [" ", badge("bad", "late")],
      schedule.triggered_at && [" ", badge("", "manual run waiting")],
    ],
    hasPermission("write", prefix, prefixEnd(prefix)) &&
      scheduleButtons(schedule, name, prefix, actionButton),
  ];
}

function scheduleButtons(schedule, name, prefix, actionButton) {
  const title = displayBytes(name);
  const path = `/v1/schedules/${percentEncode(name)}`;
  return [
    schedule.paused_since
      ? actionButton("Resume", `schedule ${title}`, () => resumeSchedule(title, path))
      : actionButton("Pause", `schedule ${title}`, () => pauseSchedule(title, path)),
    actionButton("Trigger", `schedule ${title}`, () => triggerSchedule(title, path)),
    // A running scheduler would recreate its deleted schedule.
    !schedule.has_scheduler && actionButton("Delete", title, () => deleteSchedule(title, prefix)),
  ];
}

/** Return the name of the task that a run enqueued, as a link if its queue can be derived unambiguously. */
function taskLink(name, { task, task_id: job }) {
  if (!job) return task;
  const [, namespace] = name.match(/^([^.]+)\.[^.]+$/) ?? [];
  const [, queue] = job.match(/^([\w.-]+)\.[0-9a-f]{24}$/) ?? [];
  if (!namespace || !queue) return `${task} (${job})`;
  return h("a", { href: `#jobs?${buildQuery({ queue: `${namespace}.${queue}`, job })}` }, task);
}

async function pauseSchedule(title, path) {
  await write("PUT", `${path}/paused`);
  return `Paused the schedule ${title}. A run in progress may finish.`;
}

async function resumeSchedule(title, path) {
  await write("DELETE", `${path}/paused`);
  return `Resumed the schedule ${title}. Runs that were due until now are skipped.`;
}

async function triggerSchedule(title, path) {
  const consequences = "This adds a manual run, even during a pause. It starts when no other is in progress.";
  if (!(await confirmDialog(`Run the schedule ${title} now?`, consequences))) return;
  const { joined, has_scheduler } = await write("POST", `${path}/trigger`);
  const result = joined ? `A manual run of ${title} is already waiting.` : `Triggered the schedule ${title}.`;
  return has_scheduler ? result : `${result} It has no scheduler, so the run waits until one starts.`;
}

async function deleteSchedule(title, prefix) {
  const consequences =
    "Its run history is deleted, and its alerts clear. It returns if a scheduler runs it again.";
  if (!(await confirmDialog(`Delete the schedule ${title}?`, consequences))) return;
  await write("DELETE", "/v1/kv", { prefix });
  return `Deleted the schedule ${title}.`;
}
