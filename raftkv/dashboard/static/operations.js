// The view for administrators. Each operation says what it will do, and asks first.

import { request } from "./api.js";
import { card, columns, confirmed, counted, download, field, fill, form, h, options, quiet } from "./dom.js";
import { home } from "./http.js";
import { cluster, follow } from "./model.js";

const voters = () => cluster.nodes.filter((node) => node.votes);
const majority = (count) => `${counted(count, "voter")}, of which ${Math.floor(count / 2) + 1} must be up`;

export function operationsView(place, signal, { hasFixedMembers }) {
  if (!cluster.user.is_admin)
    return fill(
      place,
      card("Operations", quiet(`These need the permission admin, which ${cluster.user.name} doesn't have.`)),
    );

  function member(label) {
    const select = h("select", { name: "id" });
    follow(signal, () => {
      const names = cluster.nodes.map((node) => node.name);
      if (String(names) !== String([...select.options].map((each) => each.value))) {
        const chosen = names.find((name) => name === select.value);
        fill(select, options(names));
        select.value = chosen ?? names.find((name) => name !== cluster.leader?.name) ?? names[0];
      }
    });
    return field(label, select);
  }
  const input = (label, name, placeholder) => field(label, h("input", { name, placeholder, required: "" }));
  const address = [input("Id", "id", "n4"), input("Peer address", "address", "10.0.0.4:9001")];
  fill(
    place,
    columns(
      card(
        "Transfer leadership",
        quiet("For example before you restart the leader's machine."),
        form("Transfer", member("New leader"), transfer),
      ),
      card(
        "Back up",
        quiet("A consistent copy of all data. raftkv restore makes a new cluster of it."),
        form("Download a backup", [], backUp),
      ),
    ),
    hasFixedMembers !== true &&
      columns(
        card(
          "Add a member",
          quiet("First start it with raftkv serve --join URL."),
          form("Add", address, add),
        ),
        card(
          "Remove a member",
          quiet("For a machine that won't come back."),
          form("Remove", member("Member"), remove),
        ),
      ),
  );
}

async function transfer({ id }) {
  if (id === cluster.leader?.name) return `${id} is the leader already.`;
  if (
    !(await confirmed(
      `Make ${id} the leader?`,
      `The leader brings ${id} up to date, and has it start an election. Writes wait for a moment, and none is lost.`,
    ))
  )
    return;
  const { leader, term } = await (
    await request("/v1/cluster/leader", {}, { method: "POST", json: { id } })
  ).json();
  return `${leader} is the leader of term ${term}.`;
}

async function add({ id, address }) {
  const effect = `The node at ${address} gets a copy of all data, and votes once it has caught up. The cluster then has ${majority(voters().length + 1)}.`;
  if (!(await confirmed(`Add ${id}?`, effect))) return;
  await request("/v1/cluster/members", {}, { method: "POST", json: { id, address } });
  return `${id} was added. It is a learner until it has caught up.`;
}

async function remove({ id }) {
  const left = voters().filter((node) => node.name !== id);
  const effect = `${id} stops, and is no longer a member. The cluster then has ${majority(left.length)}. Up now: ${left.filter((node) => node.isUp).length}.`;
  const isOwn =
    cluster.nodes.some((node) => node.name === id && node.source?.url === home) ||
    cluster.lost?.own === id;
  const next = isOwn && left.find((node) => node.isUp && node.source);
  if (
    !(await confirmed(`Remove ${id}?`, [
      effect,
      next && ` ${id} serves this page, so you will be redirected to ${next.name}.`,
    ]))
  )
    return;
  await request(`/v1/cluster/members/${id}`, {}, { method: "DELETE" });
  if (next) location.assign(`${next.source.url}/ui`);
  return `${id} was removed.`;
}

async function backUp() {
  const isStale = cluster.spare < 0;
  const effect = [
    `The file has all keys, values and users${cluster.shards ? " of this group only" : ""}, and isn't encrypted. The cluster keeps working meanwhile.`,
    isStale && " There is no quorum, so it may lack the latest writes.",
  ];
  if (!(await confirmed("Download a backup?", effect))) return;
  const response = await request("/v1/snapshot", { consistency: isStale ? "stale" : null });
  const name = response.headers.get("Content-Disposition").split('"')[1];
  download(
    await response.blob().catch(() => Promise.reject(new Error("The download was interrupted. Try again."))),
    name,
  );
  return `Downloaded ${name}. To check it: raftkv snapshot verify ${name}`;
}
