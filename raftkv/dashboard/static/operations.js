// The Operations view, for administrators: leadership transfer, backups and membership changes. Each
// operation explains its effect and requires confirmation.

import { form } from "./actions.js";
import { request, requestFile, requestJson } from "./api.js";
import { encodeUtf8, percentEncode } from "./bytes.js";
import {
  card,
  columns,
  confirmDialog,
  download,
  field,
  formatCount,
  h,
  mutedText,
  selectOptions,
  setChildren,
} from "./dom.js";
import { keepDraft } from "./drafts.js";
import { servingNodeUrl } from "./http.js";
import { cluster, subscribe } from "./model.js";

const voters = () => cluster.nodes.filter((node) => node.votes);
const describeQuorum = (count) =>
  `${formatCount(count, "voter")}, of which ${Math.floor(count / 2) + 1} must be up`;

export function operationsView(container, signal, { hasFixedMembers }) {
  if (!cluster.user.is_admin)
    return setChildren(
      container,
      card(
        "Operations",
        mutedText(`These need the permission admin, which ${cluster.user.name} doesn't have.`),
      ),
    );

  /** Until the user chooses a member, the first one that `isSuitable` is selected, or else a follower. */
  function memberSelect(label, isSuitable) {
    const draft = keepDraft(label, () => ({ chosen: null }));
    const select = h("select", { name: "id", onchange: () => (draft.chosen = select.value) });
    subscribe(signal, () => {
      const names = cluster.nodes.map((node) => node.name);
      if (String(names) !== String([...select.options].map((option) => option.value)))
        setChildren(select, selectOptions(names));
      const followers = cluster.nodes.filter((node) => node !== cluster.leader);
      const suggested = (followers.find(isSuitable) ?? followers[0])?.name ?? names[0];
      const selected = names.includes(draft.chosen) ? draft.chosen : suggested;
      if (select.value !== selected) select.value = selected;
    });
    return field(label, select);
  }
  const input = (label, name, placeholder) => field(label, h("input", { name, placeholder, required: "" }));
  const memberFields = keepDraft("new member", () => [
    input("Id", "id", "n4"),
    input("Peer address", "address", "10.0.0.4:9001"),
  ]);
  setChildren(
    container,
    columns(
      card(
        "Transfer leadership",
        mutedText("For example before you restart the leader's machine."),
        form(
          "Transfer",
          memberSelect("New leader", (node) => node.isUp && node.votes),
          transferLeadership,
        ),
      ),
      card(
        "Back up",
        mutedText("A consistent copy of all data. raftkv restore creates a new cluster from it."),
        form("Download a backup", [], downloadBackup),
      ),
    ),
    hasFixedMembers !== true &&
      columns(
        card(
          "Add a member",
          mutedText("First start it with raftkv serve --join URL."),
          form("Add", memberFields, addMember),
        ),
        card(
          "Remove a member",
          mutedText("For a machine that won't come back."),
          form(
            "Remove",
            memberSelect("Member", (node) => !node.isUp),
            removeMember,
          ),
        ),
      ),
  );
}

async function transferLeadership({ id }) {
  if (id === cluster.leader?.name) return `${id} is the leader already.`;
  if (
    !(await confirmDialog(
      `Make ${id} the leader?`,
      `The leader brings ${id} up to date, and has it start an election. Writes wait briefly, and none is lost.`,
    ))
  )
    return;
  const { leader, term } = await requestJson("/v1/cluster/leader", {}, { method: "POST", json: { id } });
  return `${leader} is the leader of term ${term}.`;
}

async function addMember(values) {
  const [id, address] = [values.id.trim(), values.address.trim()];
  const consequences = `The node at ${address} gets a copy of all data, and votes once it has caught up. The cluster then has ${describeQuorum(voters().length + 1)}.`;
  if (!(await confirmDialog(`Add ${id}?`, consequences))) return;
  await request("/v1/cluster/members", {}, { method: "POST", json: { id, address } });
  return `${id} was added. It is a learner until it has caught up.`;
}

async function removeMember({ id }) {
  const remainingVoters = voters().filter((node) => node.name !== id);
  const consequences = `${id} stops, and is no longer a member. The cluster then has ${describeQuorum(remainingVoters.length)}. Up now: ${remainingVoters.filter((node) => node.isUp).length}.`;
  const isServingNode =
    cluster.nodes.some((node) => node.name === id && node.source?.url === servingNodeUrl) ||
    cluster.failover?.from === id;
  const redirectNode = isServingNode && remainingVoters.find((node) => node.isUp && node.source);
  if (
    !(await confirmDialog(`Remove ${id}?`, [
      consequences,
      redirectNode && ` ${id} serves this page, so you will be redirected to ${redirectNode.name}.`,
    ]))
  )
    return;
  await request(`/v1/cluster/members/${percentEncode(encodeUtf8(id))}`, {}, { method: "DELETE" });
  if (redirectNode) location.assign(`${redirectNode.source.url}/ui`);
  return `${id} was removed.`;
}

async function downloadBackup() {
  const isStale = cluster.spareVoters < 0;
  const consequences = [
    `The file has all keys, values and users${cluster.shards ? " of this group only" : ""}, and isn't encrypted. The cluster keeps working meanwhile.`,
    isStale && " There is no quorum, so it may lack the latest writes.",
  ];
  if (!(await confirmDialog("Download a backup?", consequences))) return;
  const { headers, blob } = await requestFile(
    "/v1/snapshot",
    { consistency: isStale ? "stale" : null },
    { headers: { "Raftkv-Snapshot-History": "false" } },
  );
  const name = headers.get("Content-Disposition").split('"')[1];
  download(blob, name);
  const group = headers.get("Raftkv-Snapshot-Group");
  return `Downloaded ${name}. To check it: raftkv snapshot verify ${group ? `--group ${group} ` : ""}${name}`;
}
