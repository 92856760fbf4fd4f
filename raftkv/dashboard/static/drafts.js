// Unfinished work, which survives when its view is closed, for example because a token expires.

import { cluster } from "./model.js";

const draftsByUser = new Map();

/** Return the signed-in user's draft `name`, such as a form's fields. If there is none, `create()` it. */
export function keepDraft(name, create) {
  if (!draftsByUser.has(cluster.user.name)) draftsByUser.set(cluster.user.name, new Map());
  const drafts = draftsByUser.get(cluster.user.name);
  if (!drafts.has(name)) drafts.set(name, create());
  return drafts.get(name);
}

export const dropOwnDrafts = () => draftsByUser.delete(cluster.user.name);
export const dropAllDrafts = () => draftsByUser.clear();
