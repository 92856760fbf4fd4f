// The card of schedules in the view of jobs.

import { read, write } from "./api.js";
import { bytesOf, prefixEnd, queryOf, readable } from "./bytes.js";
import { badge, confirmed, h } from "./dom.js";
import { listed, liveCard, pageLinks } from "./live.js";
import { may } from "./model.js";
import { relativeTime } from "./times.js";

const PAGE_SCHEDULES = 50;
const HEADS = ["Schedule", "When", "Last run", "Result", "Next run", "Actions"];
const TONES = { succeeded: "good", running: "good", enqueued: "", failed: "bad" };

/** Returns the card with the page at `cursor`. `action` makes a button, as in jobs.js. */
export const schedulesCard = (signal, cursor, action) =>
  liveCard("Schedules", signal, async () => {
    const found = await read("/v1/schedules", { limit: PAGE_SCHEDULES, cursor });
    const rows = found.schedules.map((each) => cellsOf(each, action));
    return [
      listed(found, "Schedules", HEADS, rows),
      pageLinks(cursor, found.cursor, (schedules) => `#jobs?${queryOf({ schedules })}`),
    ];
  });

function cellsOf(schedule, action) {
  const [name, run] = [bytesOf(schedule, "name"), schedule.last_run];
  const prefix = `schedules/{${name}}/`;
  // A scheduler would write its schedule again.
  const mayDelete = !schedule.has_scheduler && may("write", prefix, prefixEnd(prefix));
  return [
    [
      h("a", { href: `#keys?${queryOf({ prefix })}` }, readable(name)),
      !schedule.has_scheduler && [" ", badge("bad", "no scheduler")],
    ],
    [h("code", {}, schedule.cron), ` (${schedule.timezone})`],
    relativeTime(run?.due) ?? "never",
    run && [badge(TONES[run.status] ?? "warn", run.status), " ", run.error?.slice(0, 200), taskOf(name, run)],
    [relativeTime(schedule.next_run), schedule.late && [" ", badge("bad", "late")]],
    mayDelete && action("Delete", readable(name), () => remove(readable(name), prefix)),
  ];
}

/** Names the task that a run has enqueued. It is a link if the names leave no doubt about the task's queue. */
function taskOf(name, { task, task_id: job }) {
  if (!job) return task;
  const [, namespace] = name.match(/^([^.]+)\.[^.]+$/) ?? [];
  const [, queue] = job.match(/^([\w.-]+)\.[0-9a-f]{24}$/) ?? [];
  if (!namespace || !queue) return `${task} (${job})`;
  return h("a", { href: `#jobs?${queryOf({ queue: `${namespace}.${queue}`, job })}` }, task);
}

async function remove(title, prefix) {
  const consequences = "Its runs are forgotten, and its alerts end. It returns if a scheduler runs it again.";
  if (!(await confirmed(`Delete the schedule ${title}?`, consequences))) return;
  await write("DELETE", "/v1/kv", { prefix });
  return `Deleted the schedule ${title}.`;
}
