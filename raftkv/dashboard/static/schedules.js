// The Schedules card in the Jobs view, and a schedule's page with its recent runs.

import { read, staleNotice, write } from "./api.js";
import { buildQuery, displayBytes, getBytesField, percentEncode, prefixEnd, toHex } from "./bytes.js";
import { badge, confirmDialog, formatNumber, h, longText, mutedText, noWrap } from "./dom.js";
import { liveCard, paginate, resultTable } from "./live.js";
import { hasPermission } from "./model.js";
import { formatDuration, relativeTime } from "./times.js";

const SCHEDULES_PER_PAGE = 50;
const RETAINED_RUNS = 100;
const HEADINGS = ["Schedule", "When", "Last run", "Result", "Next run", "Actions"];
const TONES = { succeeded: "good", running: "good", enqueued: "", failed: "bad" };

const schedulePrefix = (name) => `schedules/{${name}}/`;
const schedulePath = (name) => `/v1/schedules/${percentEncode(name)}`;
const mayControl = (name) => hasPermission("write", schedulePrefix(name), prefixEnd(schedulePrefix(name)));
const statusBadge = ({ status }) => badge(TONES[status] ?? "warn", status);
const hasFailed = ({ status }) => ["failed", "interrupted"].includes(status);
/** Show a stored time in the schedule's time zone, as `raftkv cron --due` takes it. */
const scheduleTime = (isoTime) => noWrap(isoTime.replace(/\.\d+/, "").replace("T", " "));

/** Return a card with the page of schedules at `cursor`. `actionButton` is from `makeActionButtons`. */
export function schedulesCard(signal, cursor, actionButton) {
  async function loadPage(cursor) {
    const page = await read("/v1/schedules", { limit: SCHEDULES_PER_PAGE, cursor });
    const rows = page.schedules.map((schedule) => scheduleCells(schedule, actionButton));
    const content = resultTable(page, "Schedules", HEADINGS, rows, { isLaterPage: cursor });
    return { content, nextCursor: page.cursor, isEmpty: !rows.length };
  }
  const buildHref = (schedules) => `#jobs?${buildQuery({ schedules })}`;
  return liveCard("Schedules", signal, paginate(signal, cursor, buildHref, loadPage));
}

/** Resolve to the response for a page of schedules, with this `schedule` if it exists. */
async function readSchedule(name) {
  // A cursor is the key at which the page starts, in hexadecimal.
  const cursor = [...schedulePrefix(name)].map(toHex).join("");
  const page = await read("/v1/schedules", { limit: 1, cursor });
  return { ...page, schedule: page.schedules.find((schedule) => getBytesField(schedule, "name") === name) };
}

/** Return the content of a schedule's page. `outcome` shows the results of `actionButton`. */
export const schedulePage = (name, signal, outcome, actionButton) => [
  h("div", {}, h("a", { href: "#jobs" }, "All schedules")),
  outcome,
  liveCard(`Schedule ${displayBytes(name)}`, signal, async () => {
    const [page, records] = await Promise.all([
      readSchedule(name),
      // Run numbers are padded with zeros. The limit allows for an application's keys among the records.
      read("/v1/kv", { prefix: `${schedulePrefix(name)}runs/0`, reverse: true, limit: 5 * RETAINED_RUNS }),
    ]);
    const { schedule } = page;
    if (!schedule) return [h("div", {}, staleNotice(page)), mutedText("There is no such schedule.")];
    const runs = records.items.flatMap((item) => parseRun(item, schedule));
    return [
      resultTable(page, "Schedules", HEADINGS, [scheduleCells(schedule, actionButton)]),
      h("h3", {}, "Recent runs"),
      runsTable(name, runs, actionButton),
    ];
  }),
];

/** Return an array with a record's run, as a node reports it, or an empty one if the record is invalid. */
function parseRun(item, schedule) {
  if (!/\}\/runs\/\d{12}$/.test(getBytesField(item, "key"))) return [];
  try {
    const run = { attempt: 1, ...JSON.parse(item.value) };
    if (run.status === "running" && !schedule.has_scheduler) run.status = "interrupted";
    if (run.status === "succeeded" && run.task) run.status = "enqueued";
    return [run.due, run.started].every((time) => typeof time === "string") ? [run] : [];
  } catch {
    return [];
  }
}

/** Render runs, without the columns that are empty in all of them. */
function runsTable(name, runs, actionButton) {
  const columns = Object.entries({
    Due: (run) => [scheduleTime(run.due), run.manual && [" ", badge("", "manual")]],
    Status: statusBadge,
    Attempt: (run) => formatNumber(run.attempt),
    Started: (run) => relativeTime(run.started),
    Duration: (run) => run.ended && noWrap(formatRunDuration(run)),
    Process: (run) => run.process,
    Error: (run) => run.error,
    Task: (run) => taskLink(name, run),
    // A plain trigger's time has a fraction of a second, and is no due time.
    Actions: (run) =>
      mayControl(name) &&
      run.status !== "running" &&
      !run.due.includes(".") &&
      repeatButton(name, run.due, actionButton),
  }).filter(([, render]) => runs.some(render));
  const headings = columns.map(([heading]) => heading);
  const rows = runs.map((run) => columns.map(([, render]) => render(run)));
  return resultTable({}, "Runs", headings, rows);
}

function formatRunDuration({ started, ended }) {
  const seconds = (new Date(ended) - new Date(started)) / 1000;
  return seconds < 10 ? `${formatNumber(seconds, 1)} s` : formatDuration(seconds);
}

function scheduleCells(schedule, actionButton) {
  const [name, run] = [getBytesField(schedule, "name"), schedule.last_run];
  const isFailureShown = run && hasFailed(run) && run.due === schedule.failed_due;
  return [
    [
      h("a", { href: `#jobs?${buildQuery({ schedule: name })}` }, displayBytes(name)),
      !schedule.has_scheduler && [" ", badge("bad", "no scheduler")],
    ],
    [h("code", {}, schedule.cron), ` (${schedule.timezone})`],
    [relativeTime(run?.started) ?? "never", run?.manual && [" ", badge("", "manual")]],
    run && [
      statusBadge(run),
      " ",
      longText(run.error),
      taskLink(name, run),
      schedule.failed_due && !isFailureShown && [" ", badge("bad", "scheduled run failed")],
    ],
    [
      schedule.paused_since
        ? [badge("warn", "paused"), " ", relativeTime(schedule.paused_since)]
        : relativeTime(schedule.next_run),
      schedule.late && [" ", badge("bad", "late")],
      schedule.triggered_at && [" ", badge("", "manual run waiting")],
    ],
    mayControl(name) && scheduleButtons(schedule, name, actionButton),
  ];
}

function scheduleButtons(schedule, name, actionButton) {
  const title = displayBytes(name);
  const path = schedulePath(name);
  return [
    schedule.paused_since
      ? actionButton("Resume", `schedule ${title}`, () => resumeSchedule(title, path))
      : actionButton("Pause", `schedule ${title}`, () => pauseSchedule(title, path)),
    actionButton("Trigger", `schedule ${title}`, () => confirmTrigger(name, schedule.failed_due)),
    // A running scheduler would recreate its deleted schedule.
    !schedule.has_scheduler && actionButton("Delete", title, () => deleteSchedule(name)),
  ];
}

const repeatButton = (name, due, actionButton) =>
  actionButton("Repeat", `the run due at ${due}`, () => confirmRepeat(name, due));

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

async function confirmTrigger(name, failedDue) {
  let consequences = "This adds a manual run, even during a pause. It starts when no other is in progress.";
  if (failedDue)
    consequences +=
      ` It ends any retries of the failed run due at ${failedDue}, and doesn't repeat that run.` +
      " For that, choose Repeat on the schedule's page.";
  if (await confirmDialog(`Run the schedule ${displayBytes(name)} now?`, consequences))
    return triggerSchedule(name, {});
}

async function confirmRepeat(name, due) {
  const consequences =
    "This adds a manual run with that due time, even during a pause. It ends any retries of a failed run.";
  if (await confirmDialog(`Repeat the run of ${displayBytes(name)} due at ${due}?`, consequences))
    return triggerSchedule(name, { due });
}

async function triggerSchedule(name, query) {
  const title = displayBytes(name);
  const { joined, has_scheduler } = await write("POST", `${schedulePath(name)}/trigger`, query);
  const result = joined ? `A manual run of ${title} is already waiting.` : `Triggered the schedule ${title}.`;
  return has_scheduler ? result : `${result} It has no scheduler, so the run waits until one starts.`;
}

async function deleteSchedule(name) {
  const title = displayBytes(name);
  const consequences =
    "Its run history is deleted, and its alerts clear. It returns if a scheduler runs it again.";
  if (!(await confirmDialog(`Delete the schedule ${title}?`, consequences))) return;
  if ((await readSchedule(name)).schedule?.has_scheduler)
    throw new Error(`${title} wasn't deleted, because a scheduler runs it now.`);
  await write("DELETE", "/v1/kv", { prefix: schedulePrefix(name) });
  return `Deleted the schedule ${title}.`;
}
