// The Jobs view, with three levels: all queues and schedules, one queue's jobs, and one job's details.

import { form, makeActionButtons } from "./actions.js";
import { read, staleNotice } from "./api.js";
import {
  buildQuery,
  decodeText,
  displayBytes,
  encodeUtf8,
  getBytesField,
  percentEncode,
  prefixEnd,
} from "./bytes.js";
import {
  abbreviate,
  badge,
  field,
  formatCount,
  formatNumber,
  h,
  longText,
  mutedText,
  noWrap,
  notice,
  row,
  setChildren,
  table,
} from "./dom.js";
import { liveCard, paginate, resultTable } from "./live.js";
import { hasPermission } from "./model.js";
import { Queue, groupTitle } from "./queue.js";
import { schedulePage, schedulesCard } from "./schedules.js";
import { resultBadge, storySections } from "./job_stories.js";
import { formatDuration, formatTime, relativeTime } from "./times.js";
import { formatValue, valueBlock } from "./values.js";

const QUEUES_PER_PAGE = 50;
// The tab's badge counts at most this many pages of 100 queues.
const MAX_BADGE_PAGES = 10;
const MAX_GROUP_ROWS = 20;

// A queue's tabs, keyed by the API's job `state`, or `finished`. `headings` are keys of COLUMNS.
const STATES = {
  waiting: { title: "Waiting", tone: "", headings: ["Due", "Priority"] },
  delayed: { title: "Delayed", tone: "", headings: ["Due", "Priority"] },
  running: { title: "Running", tone: "good", headings: ["Worker", "Started", "Attempts"] },
  retrying: { title: "Retrying", tone: "warn", headings: ["Error", "Worker", "Due", "Attempts"] },
  dead: { title: "Failed", tone: "bad", headings: ["Error", "Worker", "Failed", "Attempts"] },
  finished: { title: "Finished", tone: "" },
};
// Any list gets these columns if one of its jobs has failed before.
const RETRY_HEADINGS = ["Error", "Attempts"];
const COUNTED_STATES = ["waiting", "delayed", "running", "dead"];
const COLUMNS = {
  Attempts: (job) => formatNumber(job.attempts),
  Due: (job) => relativeTime(job.time),
  Error: (job) => longText(job.error),
  Failed: (job) => relativeTime(job.time),
  Priority: (job) => formatNumber(job.priority),
  Started: (job) => relativeTime(job.started),
  Worker: (job) => job.worker,
};

const jobsHref = (query) => `#jobs?${buildQuery(query)}`;
const link = (label, query, attributes) => h("a", { href: jobsHref(query), ...attributes }, label);
const hasValue = (job) => "value" in job || "value_base64" in job;
const block = (heading, text) => text && [h("h3", {}, heading), h("pre", {}, text)];
const taskCall = ({ name, parameters }) => [name, "(", longText(parameters), ")"];
const displayState = ({ state, attempts }) =>
  attempts && ["waiting", "delayed"].includes(state) ? "retrying" : state;

/** Resolve to a badge with the number of failed jobs that the user may read, or to null if there are none. */
export async function failedJobsBadge() {
  let failed = 0;
  let cursor = null;
  for (let pages = 0; pages < MAX_BADGE_PAGES; pages++) {
    const page = await read("/v1/queues", { cursor });
    for (const stats of page.queues) failed += stats.dead;
    cursor = page.cursor;
    if (!cursor) break;
  }
  return failed ? badge("bad", `${formatNumber(failed)}${cursor ? "+" : ""} failed`) : null;
}

export function jobsView(container, signal, { queue: name, state, job, cursor, schedules, schedule }) {
  const queue = name ? new Queue(name) : null;
  const [outcome, actionButton] = makeActionButtons({
    viewSubject: queue?.title,
    onEnd: () => queue?.invalidateGroups(),
  });
  if (schedule) return setChildren(container, schedulePage(schedule, signal, outcome, actionButton));
  if (!name) {
    const note =
      !hasPermission("read", "queues/", prefixEnd("queues/")) &&
      mutedText("Only the queues that you may read are shown.");
    return setChildren(
      container,
      outcome,
      liveCard(
        "Queues",
        signal,
        paginate(
          signal,
          cursor,
          (cursor) => jobsHref({ cursor }),
          (cursor) => queueList(cursor, actionButton),
        ),
        note,
      ),
      schedulesCard(signal, schedules, actionButton),
    );
  }
  const selectedState = Object.hasOwn(STATES, state) ? state : "waiting";
  const loadJobs = paginate(
    signal,
    cursor,
    (cursor) => jobsHref({ queue: name, state: selectedState, cursor }),
    (cursor) => jobList(queue, selectedState, cursor, actionButton),
  );
  const search = form(
    "Find",
    field("Id of a job or a task", h("input", { name: "job", type: "search", required: "" })),
    ({ job }) => void (location.hash = jobsHref({ queue: name, job: encodeUtf8(job.trim()) })),
  );
  setChildren(
    container,
    h("div", {}, link("All queues", {}), job && [" / ", link(queue.title, { queue: name, state })]),
    outcome,
    job
      ? liveCard(`Job ${displayBytes(job)}`, signal, () => jobDetails(queue, job, actionButton))
      : [liveCard(`Queue ${queue.title}`, signal, loadJobs), search],
  );
}

const pauseButton = (queue, { paused }, actionButton) =>
  queue.mayChange && actionButton(paused ? "Resume" : "Pause", queue.title, () => queue.setPaused(!paused));

function retriesLink(queue, { failing, waiting, delayed }) {
  const label = `${formatNumber(failing)} being retried`;
  return link(
    label,
    { queue: queue.name, state: waiting || delayed ? "retrying" : "running" },
    { class: "badge warn", "aria-label": `${label} in ${queue.title}` },
  );
}

/** Name a queue's workers, and its limit on running jobs. */
function workerList({ workers, worker_count: count, max_running: limit }) {
  const more = count > workers.length ? ` and ${formatNumber(count - workers.length)} more` : "";
  return mutedText(
    `Workers: ${workers.join(", ") || "none"}${more}`,
    limit && ` · At most ${formatCount(limit, "job")} may run at once.`,
  );
}

async function queueList(cursor, actionButton) {
  const page = await read("/v1/queues", { limit: QUEUES_PER_PAGE, cursor });
  const rows = page.queues.map((stats) => {
    const queue = new Queue(getBytesField(stats, "name"));
    const countLink = (state) =>
      stats[state] &&
      link(
        formatNumber(stats[state]),
        { queue: queue.name, state },
        {
          class: `badge ${STATES[state].tone}`,
          "aria-label": `${formatNumber(stats[state])} ${STATES[state].title.toLowerCase()} in ${queue.title}`,
        },
      );
    return [
      [
        link(queue.title, { queue: queue.name, state: COUNTED_STATES.findLast((state) => stats[state]) }),
        stats.paused && [" ", badge("warn", "paused")],
        stats.failing > 0 && [" ", retriesLink(queue, stats)],
      ],
      ...COUNTED_STATES.map((state) => [
        countLink(state),
        state === "running" &&
          stats.max_running && [" ", noWrap(`(limit ${formatNumber(stats.max_running)})`)],
      ]),
      stats.waiting > 0 && formatDuration(stats.oldest_age_s),
      formatNumber(stats.worker_count),
      pauseButton(queue, stats, actionButton),
    ];
  });
  const headings = [
    "Queue",
    ...COUNTED_STATES.map((state) => STATES[state].title),
    "Longest wait",
    "Workers",
    "Actions",
  ];
  const content = [
    resultTable(page, "Queues", headings, rows, { isLaterPage: cursor }),
    !rows.length && mutedText("A queue is listed once it has jobs or workers."),
  ];
  return { content, nextCursor: page.cursor, isEmpty: !rows.length };
}

/** Return the tabs with their counts, below a warning if those are stale. */
function stateTabs(queue, stats, state) {
  const tabs = Object.entries(STATES).map(([tabState, { title, tone }]) =>
    link(
      [
        title,
        tabState in stats && [" ", badge(stats[tabState] ? tone : "finished", formatNumber(stats[tabState]))],
      ],
      { queue: queue.name, state: tabState },
      { "aria-current": tabState === state && "page" },
    ),
  );
  return [h("div", {}, staleNotice(stats)), h("nav", { "aria-label": "Job states" }, tabs)];
}

/** Return the cells with a job's link and its arguments. */
function jobNameCells(queue, state, job) {
  const [id, task] = [getBytesField(job, "id"), parseDjangoTask(job)];
  return [
    [
      link(task ? abbreviate(task.name) : displayBytes(id), { queue: queue.name, state, job: id }),
      task && h("div", { class: "quiet" }, displayBytes(id)),
    ],
    hasValue(job) && h("code", {}, longText(task?.parameters ?? displayBytes(getBytesField(job, "value")))),
  ];
}

async function finishedJobList(queue, cursor) {
  const tabs = stateTabs(queue, await queue.stats(), "finished");
  let page;
  try {
    page = await queue.finished(cursor);
  } catch (error) {
    return { content: [tabs, missingHistoryNotice(error)] };
  }
  const rows = page.stories.map((story) => [
    ...jobNameCells(queue, "finished", story),
    resultBadge(story.outcome),
    relativeTime(story.enqueued),
    relativeTime(story.ended),
    story.attempts.length > 0 && formatNumber(story.attempts.at(-1).number),
    longText(story.attempts.findLast((attempt) => attempt.error)?.error),
  ]);
  const headings = ["Job", "Arguments", "Outcome", "Enqueued", "Ended", "Attempts", "Last error"];
  const reach = page.since ? formatTime(page.since) : "the cluster's start";
  const content = [
    tabs,
    !rows.length && page.cursor
      ? mutedText("No job finished in this part of the history. The next page searches further.")
      : h(
          "div",
          { class: "jobs" },
          resultTable({}, "Finished jobs", headings, rows, { isLaterPage: cursor }),
        ),
    mutedText(`The history reaches back to ${reach}.`),
  ];
  return { content, nextCursor: page.cursor, isEmpty: !rows.length };
}

const missingHistoryNotice = (error) => notice("warn", `Outcomes and attempts are unknown. ${error.message}`);

async function jobList(queue, state, cursor, actionButton) {
  if (state === "finished") return finishedJobList(queue, cursor);
  const stats = await queue.stats();
  const page = await queue.page(state, cursor, stats[state] ?? Infinity);
  const { title, headings: stateHeadings } = STATES[state];
  const hasRetries = page.jobs.some((job) => job.error || displayState(job) === "retrying");
  const headings = [...new Set([...stateHeadings, ...(hasRetries ? RETRY_HEADINGS : [])])];
  const rows = page.jobs.map((job) => [
    ...jobNameCells(queue, state, job),
    ...headings.map((heading) => COLUMNS[heading](job)),
    jobButtons(queue, job, actionButton),
  ]);
  const content = [
    stateTabs(queue, stats, state),
    row(
      pauseButton(queue, stats, actionButton),
      state === "dead" &&
        stats.dead > 0 &&
        queue.mayChange && [
          actionButton("Retry all", null, (onProgress) => queue.retryAll(onProgress)),
          actionButton("Delete all", null, (onProgress) => queue.deleteAll(stats, onProgress), "main bad"),
        ],
      stats.paused && badge("warn", "paused"),
    ),
    workerList(stats),
    state === "dead" &&
      stats.dead > 0 &&
      h("div", {}, groupList(queue, await queue.groups(stats.dead), actionButton)),
    !rows.length && page.cursor
      ? mutedText("There are no such jobs in this part of the queue. The next page searches further.")
      : h(
          "div",
          { class: "jobs" },
          resultTable({}, `${title} jobs`, ["Job", "Arguments", ...headings, "Actions"], rows, {
            isLaterPage: cursor,
          }),
        ),
  ];
  return { content, nextCursor: page.cursor, isEmpty: !rows.length };
}

function groupList(queue, groups, actionButton) {
  const rows = groups.slice(0, MAX_GROUP_ROWS).map((group) => {
    const id = getBytesField(group, "example_id");
    return [
      group.task || "–",
      group.error_type || "–",
      noWrap(formatNumber(group.count)),
      link(abbreviate(group.example_error) || displayBytes(id), {
        queue: queue.name,
        state: "dead",
        job: id,
      }),
      queue.mayChange && [
        actionButton("Retry group", groupTitle(group), (onProgress) => queue.retryGroup(group, onProgress)),
        actionButton(
          "Delete group",
          groupTitle(group),
          (onProgress) => queue.deleteGroup(group, onProgress),
          "bad",
        ),
      ],
    ];
  });
  const headings = ["Task", "Error type", "Jobs", "Example", "Actions"];
  const hidden = groups.length - rows.length;
  return [
    h("h3", {}, "By task and error type"),
    h("div", { class: "jobs" }, table("Groups of failed jobs", headings, rows)),
    hidden > 0 &&
      notice(
        "warn",
        `Not shown: ${formatCount(hidden, "more group")}. To list all, run: raftkv queue failed ${queue.title}`,
      ),
    h("h3", {}, "All failed jobs"),
  ];
}

function jobButtons(queue, job, actionButton) {
  const id = getBytesField(job, "id");
  if (!queue.mayChange) return null;
  const isInBackoff = job.state === "delayed" && job.attempts > 0;
  if (job.state !== "dead")
    return [
      isInBackoff && actionButton("Retry", displayBytes(id), () => queue.retryNow(job)),
      actionButton("Cancel", displayBytes(id), () => queue.cancel(job)),
    ];
  return [
    actionButton("Retry", displayBytes(id), () => queue.retry(job)),
    actionButton("Delete", displayBytes(id), () => queue.delete(job), "bad"),
  ];
}

async function jobDetails(queue, id, actionButton) {
  const job = await queue.job(id);
  const [stories, history] = await queue.stories(id).then(
    (stories) => [stories, storySections(stories)],
    (error) => [[], missingHistoryNotice(error)],
  );
  if (!job) {
    const [story] = stories;
    return [
      h("div", {}, staleNotice(await queue.stats())),
      mutedText("This job isn't in the queue."),
      history.length === 0 ? mutedText("The history has no job with this id.") : history,
      block("Last traceback", story?.attempts.findLast((attempt) => attempt.traceback)?.traceback),
      story &&
        hasValue(story) && [h("h3", {}, "Value"), valueBlock(formatValue(getBytesField(story, "value")))],
      await taskResult(queue, id),
    ];
  }
  const [task, { title, tone, headings }] = [parseDjangoTask(job), STATES[displayState(job)]];
  const columnNames = [...new Set([...headings, "Attempts", "Priority"])].filter(
    (heading) => heading !== "Error",
  );
  return [
    h("div", {}, staleNotice(job)),
    table(
      "Job",
      ["State", ...columnNames],
      [[badge(tone, title), ...columnNames.map((heading) => COLUMNS[heading](job))]],
    ),
    row(jobButtons(queue, job, actionButton)),
    block("Task", task && taskCall(task)),
    block("Last error", job.error),
    block("Traceback", job.traceback),
    job.error &&
      !job.traceback &&
      mutedText(
        "No traceback is stored: there was none, or it was dropped to save space. See the worker's log.",
      ),
    h("h3", {}, "Value"),
    valueBlock(formatValue(getBytesField(job, "value"))),
    history,
  ];
}

/** Render the stored result of a finished job. Only Django tasks have one. */
async function taskResult(queue, id) {
  const key = queue.resultKey(id);
  if (!key) return null;
  if (!hasPermission("read", key))
    return mutedText(`To see a Django task's result, you need permission to read ${displayBytes(key)}.`);
  const item = await read(`/v1/kv/${percentEncode(key)}`, { format: "json" }).catch((error) => {
    if (error.code !== "key_not_found") throw error;
  });
  const task = item && parseDjangoTask(item);
  const result = task && JSON.parse(item.value);
  if (!result?.finished_at)
    return mutedText("No result is stored: it was cancelled, or its result has expired or wasn't kept.");
  // A stored result may also be that of a failed task.
  const state = result.status === "SUCCESSFUL" ? badge("good", "Succeeded") : badge("bad", "Failed");
  const cells = [state, relativeTime(result.finished_at), result.worker_ids?.at(-1)];
  return [
    h("div", {}, staleNotice(item)),
    table("Job", ["State", "Finished", "Worker"], [cells]),
    h("h3", {}, "Task"),
    h("pre", {}, taskCall(task)),
    h("h3", {}, "Result"),
    valueBlock(formatValue(getBytesField(item, "value"))),
  ];
}

/** Return the strings {name, parameters} if the job is a Django task, or else null. */
function parseDjangoTask(job) {
  // Preserve the exact digits of numbers, because a rounded id would refer to a different record.
  const preserveDigits = (_, value, context) =>
    typeof value === "number" && context ? JSON.rawJSON(context.source) : value;
  try {
    const { task, args, kwargs } = JSON.parse(decodeText(getBytesField(job, "value")), preserveDigits);
    const keywordArgs = Object.entries(kwargs).map(([name, value]) => `${name}=${JSON.stringify(value)}`);
    const parameters = [...args.map((value) => JSON.stringify(value)), ...keywordArgs].join(", ");
    return task && typeof task === "string" ? { name: task, parameters } : null;
  } catch {
    return null;
  }
}
