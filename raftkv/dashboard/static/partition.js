// Finds the sides of a network partition. All functions are pure.

/**
 * Group `names` so that no message passes between two groups. Return [] unless there are several.
 *
 * `isLinked(from, to)` says whether messages arrive. `voterSets` holds the voters, and during a membership
 * change also the old voters. Each side is {names, hasMajority, title, votes}, and the majority comes last.
 */
export function findSides(names, isLinked, voterSets) {
  let groups = [];
  for (const name of names) {
    const linked = groups.filter((group) =>
      group.some((peer) => isLinked(name, peer) || isLinked(peer, name)),
    );
    groups = [...groups.filter((group) => !linked.includes(group)), [...linked.flat(), name].sort()];
  }
  if (groups.length < 2) return [];
  return groups.map((group) => describeSide(group, voterSets)).sort((a, b) => a.hasMajority - b.hasMajority);
}

function describeSide(names, voterSets) {
  const countVotes = (voters) => voters.filter((voter) => names.includes(voter)).length;
  const hasMajority = voterSets.every((voters) => countVotes(voters) > voters.length / 2);
  const [current, old] = voterSets.map((voters) => `${countVotes(voters)} of ${voters.length}`);
  return {
    names,
    hasMajority,
    title: hasMajority ? "Majority" : "No majority",
    votes: old ? [`${current} new voters`, `${old} old voters`] : [`${current} voters`],
  };
}
