// The view of jobs. It has three levels: all queues and schedules, the jobs of one queue, and one job.

import { read, staleness } from "./api.js";
import { bytesOf, fromText, prefixEnd, queryOf, readable, toText, toUrl } from "./bytes.js";
import {
  badge,
  button,
  counted,
  field,
  fill,
  form,
  h,
  notice,
  number,
  quiet,
  report,
  row,
  table,
  whole,
} from "./dom.js";
import { listed, liveCard, pageLinks } from "./live.js";
import { may } from "./model.js";
import { groupTitle, Queue } from "./queue.js";
import { schedulesCard } from "./schedules.js";
import { duration, relativeTime } from "./times.js";
import { formatted, valueBlock } from "./values.js";

const PAGE_QUEUES = 50;
// The tab's badge counts at most this many pages of 100 queues.
const BADGE_PAGES = 10;
const SHOWN_GROUPS = 20;
const PREVIEW_CHARACTERS = 100;

// These are the lists of a queue, by their `state` in the API. `heads` are keys of COLUMNS.
const STATES = {
  waiting: { title: "Waiting", tone: "", heads: ["Due", "Priority"] },
  delayed: { title: "Delayed", tone: "", heads: ["Due", "Priority"] },
  running: { title: "Running", tone: "good", heads: ["Worker", "Started", "Attempts"] },
  retrying: { title: "Retrying", tone: "warn", heads: ["Error", "Worker", "Due", "Attempts"] },
  dead: { title: "Failed", tone: "bad", heads: ["Error", "Worker", "Failed", "Attempts"] },
};
const COUNTED = ["waiting", "delayed", "running", "dead"];
const COLUMNS = {
  Attempts: (job) => number(job.attempts),
  Due: (job) => relativeTime(job.time),
  Error: (job) => preview(job.error ?? ""),
  Failed: (job) => relativeTime(job.time),
  Priority: (job) => number(job.priority),
  Started: (job) => relativeTime(job.started),
  Worker: (job) => job.worker,
};

const hrefOf = (query) => `#jobs?${queryOf(query)}`;
const link = (label, query, more) => h("a", { href: hrefOf(query), ...more }, label);
const preview = (text) => (text.length > PREVIEW_CHARACTERS ? `${text.slice(0, PREVIEW_CHARACTERS)}…` : text);
const stateOf = ({ state, attempts }) =>
  attempts && ["waiting", "delayed"].includes(state) ? "retrying" : state;

/** Resolves to a badge with the number of failed jobs that the user may read, or to null if there are none. */
export async function failedJobsBadge() {
  let failed = 0;
  let cursor = null;
  for (let pages = 0; pages < BADGE_PAGES; pages++) {
    const page = await read("/v1/queues", { cursor });
    for (const stats of page.queues) failed += stats.dead;
    cursor = page.cursor;
    if (!cursor) break;
  }
  return failed ? badge("bad", `${number(failed)}${cursor ? "+" : ""} failed`) : null;
}

export function jobsView(place, signal, { queue: name, state, job, cursor, schedules }) {
  const queue = name ? new Queue(name) : null;
  const outcome = h("div", { role: "status", class: "outcome" });
  /** Returns a button that reports the result of `work`. Its name for screen readers ends with `subject`. */
  function action(label, subject, work, tone) {
    const onProgress = (text) => fill(outcome, notice("", text));
    const onclick = () => report(outcome, () => work(onProgress)).then(() => queue?.invalidateGroups());
    return button(label, onclick, {
      class: tone,
      "aria-label": subject && `${label} ${subject}`,
      "data-subject": subject,
    });
  }

  if (!name) {
    const note =
      !may("read", "queues/", prefixEnd("queues/")) && quiet("Only the queues that you may read are shown.");
    return fill(
      place,
      outcome,
      liveCard("Queues", signal, () => queueList(cursor, action), note),
      schedulesCard(signal, schedules, action),
    );
  }
  const shown = Object.hasOwn(STATES, state) ? state : "waiting";
  const search = form(
    "Find",
    field("Id of a job or a task", h("input", { name: "job", type: "search", required: "" })),
    ({ job }) => void (location.hash = hrefOf({ queue: name, job: fromText(job.trim()) })),
  );
  fill(
    place,
    h("div", {}, link("All queues", {}), job && [" / ", link(queue.title, { queue: name, state })]),
    outcome,
    job
      ? liveCard(`Job ${readable(job)}`, signal, () => jobDetails(queue, job, action))
      : [liveCard(`Queue ${queue.title}`, signal, () => jobList(queue, shown, cursor, action)), search],
  );
}

const pauseButton = (queue, { paused }, action) =>
  queue.mayChange && action(paused ? "Resume" : "Pause", queue.title, () => queue.setPaused(!paused));

async function queueList(cursor, action) {
  const found = await read("/v1/queues", { limit: PAGE_QUEUES, cursor });
  const rows = found.queues.map((stats) => {
    const queue = new Queue(bytesOf(stats, "name"));
    const count = (state) =>
      stats[state] &&
      link(
        number(stats[state]),
        { queue: queue.name, state },
        {
          class: `badge ${STATES[state].tone}`,
          "aria-label": `${number(stats[state])} ${STATES[state].title.toLowerCase()} in ${queue.title}`,
        },
      );
    return [
      [
        link(queue.title, { queue: queue.name, state: COUNTED.findLast((each) => stats[each]) }),
        stats.paused && [" ", badge("warn", "paused")],
      ],
      ...COUNTED.map(count),
      stats.waiting > 0 && duration(stats.oldest_age_s),
      pauseButton(queue, stats, action),
    ];
  });
  const heads = ["Queue", ...COUNTED.map((state) => STATES[state].title), "Longest wait", "Actions"];
  return [
    listed(found, "Queues", heads, rows),
    !rows.length && quiet("A queue is listed once it has jobs."),
    pageLinks(cursor, found.cursor, (cursor) => hrefOf({ cursor })),
  ];
}

async function jobList(queue, state, cursor, action) {
  const stats = await queue.stats();
  const page = await queue.page(state, cursor, stats[state] ?? Infinity);
  const tabs = Object.entries(STATES).map(([each, { title, tone }]) =>
    link(
      [title, each in stats && [" ", badge(stats[each] ? tone : "finished", number(stats[each]))]],
      { queue: queue.name, state: each },
      { "aria-current": each === state && "page" },
    ),
  );
  const { title, heads } = STATES[state];
  const rows = page.jobs.map((job) => {
    const [id, task] = [bytesOf(job, "id"), taskOf(job)];
    return [
      [
        link(task ? preview(task.name) : readable(id), { queue: queue.name, state, job: id }),
        task && h("div", { class: "quiet" }, readable(id)),
      ],
      h("code", {}, preview(task?.parameters ?? readable(bytesOf(job, "value")))),
      ...heads.map((head) => COLUMNS[head](job)),
      jobButtons(queue, job, action),
    ];
  });
  return [
    h("nav", { "aria-label": "States of jobs" }, tabs),
    row(
      pauseButton(queue, stats, action),
      state === "dead" &&
        stats.dead > 0 &&
        queue.mayChange && [
          action("Retry all", null, (onProgress) => queue.retryAll(onProgress)),
          action("Delete all", null, () => queue.deleteAll(), "main bad"),
        ],
      stats.paused && badge("warn", "paused"),
    ),
    state === "dead" &&
      stats.dead > 0 &&
      h("div", {}, groupList(queue, await queue.groups(stats.dead), action)),
    !rows.length && page.cursor
      ? quiet("There are none in this part of the queue. The next page searches further.")
      : h(
          "div",
          { class: "jobs" },
          listed(stats, `${title} jobs`, ["Job", "Arguments", ...heads, "Actions"], rows),
        ),
    pageLinks(cursor, page.cursor, (cursor) => hrefOf({ queue: queue.name, state, cursor })),
  ];
}

function groupList(queue, groups, action) {
  if (!groups) return quiet("To group failed jobs by task and error type, upgrade all nodes.");
  const rows = groups.slice(0, SHOWN_GROUPS).map((group) => {
    const id = bytesOf(group, "example_id");
    return [
      group.task || "–",
      group.error_type || "–",
      whole(number(group.count)),
      link(preview(group.example_error) || readable(id), { queue: queue.name, state: "dead", job: id }),
      queue.mayChange && [
        action("Retry group", groupTitle(group), (onProgress) => queue.retryGroup(group, onProgress)),
        action(
          "Delete group",
          groupTitle(group),
          (onProgress) => queue.deleteGroup(group, onProgress),
          "bad",
        ),
      ],
    ];
  });
  const heads = ["Task", "Error type", "Jobs", "Example", "Actions"];
  const hidden = groups.length - rows.length;
  return [
    h("h3", {}, "By task and error type"),
    h("div", { class: "jobs" }, table("Groups of failed jobs", heads, rows)),
    hidden > 0 &&
      notice(
        "warn",
        `Not shown: ${counted(hidden, "more group")}. To list all, run: raftkv queue failed ${queue.title}`,
      ),
    h("h3", {}, "All failed jobs"),
  ];
}

function jobButtons(queue, job, action) {
  const id = bytesOf(job, "id");
  if (!queue.mayChange) return null;
  if (job.state !== "dead") return action("Cancel", readable(id), () => queue.cancel(id));
  return [
    action("Retry", readable(id), () => queue.retry(id)),
    action("Delete", readable(id), () => queue.delete(id), "bad"),
  ];
}

async function jobDetails(queue, id, action) {
  const job = await queue.job(id);
  if (!job) return finishedJobDetails(queue, id);
  const [task, { title, tone, heads }] = [taskOf(job), STATES[stateOf(job)]];
  const facts = [...new Set([...heads, "Attempts", "Priority"])].filter((head) => head !== "Error");
  const block = (head, text) => text && [h("h3", {}, head), h("pre", {}, text)];
  return [
    h("div", {}, staleness(job)),
    table("Job", ["State", ...facts], [[badge(tone, title), ...facts.map((head) => COLUMNS[head](job))]]),
    row(jobButtons(queue, job, action)),
    block("Task", task && `${task.name}(${preview(task.parameters)})`),
    block("Last error", job.error),
    block("Traceback", job.traceback),
    job.error &&
      !job.traceback &&
      quiet("No traceback is stored: there was none, or it was dropped to save space. See the worker's log."),
    h("h3", {}, "Value"),
    valueBlock(formatted(bytesOf(job, "value"))),
  ];
}

/** Describes a job that has left its queue. Only a Django task leaves a result. */
async function finishedJobDetails(queue, id) {
  const missing = (reason) => quiet(`This job isn't in the queue. ${reason}`);
  const key = queue.resultKey(id);
  if (!key) return missing("It may be done or cancelled.");
  if (!may("read", key))
    return missing(`To see a Django task's result, you need permission to read ${readable(key)}.`);
  const item = await read(`/v1/kv/${toUrl(key)}`, { format: "json" }).catch((error) => {
    if (error.code !== "key_not_found") throw error;
  });
  const task = item && taskOf(item);
  const result = task && JSON.parse(item.value);
  if (!result?.finished_at)
    return missing("No result is stored: it was cancelled, or its result has expired or wasn't kept.");
  // Workers of 0.2.0 also store the results of failed tasks.
  const state = result.status === "SUCCESSFUL" ? badge("good", "Succeeded") : badge("bad", "Failed");
  const cells = [state, relativeTime(result.finished_at), result.worker_ids?.at(-1)];
  return [
    h("div", {}, staleness(item)),
    table("Job", ["State", "Finished", "Worker"], [cells]),
    h("h3", {}, "Task"),
    h("pre", {}, `${task.name}(${preview(task.parameters)})`),
    h("h3", {}, "Result"),
    valueBlock(formatted(bytesOf(item, "value"))),
  ];
}

/** Returns {name, parameters} as texts if the job is a task of Django, or else null. */
function taskOf(job) {
  // Numbers keep their digits, because a rounded id would name another record.
  const exact = (_, value, context) =>
    typeof value === "number" && context ? JSON.rawJSON(context.source) : value;
  try {
    const { task, args, kwargs } = JSON.parse(toText(bytesOf(job, "value")), exact);
    const named = Object.entries(kwargs).map(([name, value]) => `${name}=${JSON.stringify(value)}`);
    const parameters = [...args.map((value) => JSON.stringify(value)), ...named].join(", ");
    return task && typeof task === "string" ? { name: task, parameters } : null;
  } catch {
    return null;
  }
}
