// Unfinished work, which survives when its view is closed, for example because a token expires.

import { cluster } from "./model.js";

const draftsByUser = new Map();

/**
 * Return the signed-in user's draft `name`, such as a form's fields. If there is none, `create()` it.
 *
 * While `isUnsaved(draft)` holds, the browser asks before it leaves or reloads the page.
 */
export function keepDraft(name, create, isUnsaved = () => false) {
  if (!draftsByUser.has(cluster.user.name)) draftsByUser.set(cluster.user.name, new Map());
  const drafts = draftsByUser.get(cluster.user.name);
  if (!drafts.has(name)) drafts.set(name, { draft: create(), isUnsaved });
  return drafts.get(name).draft;
}

export const dropOwnDrafts = () => draftsByUser.delete(cluster.user.name);
export const dropAllDrafts = () => draftsByUser.clear();

addEventListener("beforeunload", (event) => {
  const entries = [...draftsByUser.values()].flatMap((drafts) => [...drafts.values()]);
  if (entries.some(({ draft, isUnsaved }) => isUnsaved(draft))) event.preventDefault();
});
