/** The failover check, peers, replication rules and the state of each replicated topic. */

import { scopeLevel, scopeUrl } from "../admin/scopes.js";
import {
  api,
  button,
  byId,
  can,
  config,
  emptyState,
  format,
  h,
  menu,
  pill,
  remoteTable,
  render,
  timestamp,
  topicUrl,
} from "../kit/index.js";
import { mountFailover } from "../replication/failover.js";
import { openDeletePeer, openSetPeer } from "../replication/peers.js";
import {
  formatQuota,
  NO_QUOTA,
  openAcknowledgeGaps,
  openEnable,
  openPause,
  openRemove,
  openResume,
} from "../replication/rules.js";

const INTERVAL_MS = 3000;
/** A worker measures the backlogs every few seconds, unless it is overloaded or down. */
const MAX_MEASUREMENT_AGE_MS = 60_000;
const STATES = {
  stopped: ["Stopped", "danger"],
  unreachable: ["Unreachable", "danger"],
  gap: ["Gap", "warning"],
  waiting: ["Waiting", "warning"],
  paused: ["Paused"],
  replicating: ["Replicating", "success"],
};

const note = (...content) => h("p", { class: "muted small" }, content);
/** @param {Api.Peer|Api.ReplicationLink} row */
const isOutdated = ({ measuredAtMs }) => measuredAtMs && Date.now() - measuredAtMs > MAX_MEASUREMENT_AGE_MS;
const action = (label, icon, target, open) =>
  button(label, { icon, permission: "replicate", scope: target.scope, onclick: () => open(target) });
/** @type {import("../kit/table.js").Column<Api.Peer|Api.ReplicationLink>[]} */
const trafficColumns = [
  {
    label: "Rate",
    numeric: true,
    cell: (row) => [format.rate(row.msgRate), note(format.byteRate(row.byteRate))],
  },
  {
    label: "Backlog",
    numeric: true,
    cell: (row) =>
      isOutdated(row)
        ? ["Unknown", note(`${format.number(row.backlogMessages)}, `, timestamp(row.measuredAtMs))]
        : [format.number(row.backlogMessages), note(format.bytes(row.backlogBytes))],
  },
  {
    label: "Quota used",
    numeric: true,
    cell: (row) =>
      "backlogQuotaBytes" in row && row.backlogQuotaBytes === NO_QUOTA
        ? "No quota"
        : format.percent("quotaRatio" in row ? row.quotaRatio : row.backlogBytes / row.backlogQuotaBytes),
  },
  {
    label: "Lag",
    numeric: true,
    cell: (row) => (isOutdated(row) ? "Unknown" : format.duration(row.lagSeconds * 1000)),
  },
];

/** @param {Api.Peer} peer */
function peerState({ state, links, linksWithGaps }) {
  if (!state) return pill("No topics");
  const total = Object.values(links).reduce((sum, count) => sum + count);
  return [
    pill(...STATES[state]),
    note(
      `${format.number(links[state])} of ${format.count(total, "topic")}`,
      linksWithGaps > 0 && `, ${linksWithGaps} with gaps`,
    ),
  ];
}

/** @param {Api.ReplicationLink} link */
function linkState({ state, reason, gaps }) {
  /** @param {Api.ReplicationGap} gap */
  const describe = ({ messages, detail, lastAtMs }) =>
    h(
      "p",
      { class: "small" },
      h("b", {}, messages ? `Gap of up to ${format.count(messages, "message")}` : "Gap"),
      ", ",
      timestamp(lastAtMs),
      `. ${detail}`,
    );
  return [pill(...STATES[state]), reason && note(reason), gaps.map(describe)];
}

/** @param {Api.Peer} peer */
const peerMenu = (peer) =>
  menu("Manage", [
    button("Edit peer", { icon: "pencil", permission: "superuser", onclick: () => openSetPeer(peer) }),
    button("Delete peer", {
      icon: "trash-2",
      variant: "danger",
      permission: "superuser",
      onclick: () => openDeletePeer(peer),
    }),
  ]);

/** @param {Api.ReplicationRule} rule */
const ruleMenu = (rule) =>
  menu("Manage", [
    action("Edit rule", "pencil", rule, () => openEnable([rule.peer], rule)),
    action("Pause", "pause", rule, openPause),
    action("Resume", "play", rule, openResume),
    action("Acknowledge gaps", "check", rule, openAcknowledgeGaps),
    action("Remove rule", "trash-2", rule, openRemove),
  ]);

/** @param {Api.ReplicationLink} link */
const linkMenu = (link) =>
  menu("Manage", [
    link.state !== "paused" && action("Pause", "pause", link, openPause),
    ["paused", "stopped"].includes(link.state) && action("Resume", "play", link, openResume),
    link.gaps.length > 0 && action("Acknowledge gaps", "check", link, openAcknowledgeGaps),
  ]);

async function loadPeers() {
  const { peers } = await api.get("peers");
  render(
    byId("actions"),
    button("Add peer", { icon: "plus", permission: "superuser", onclick: () => openSetPeer() }),
    button("Enable replication", {
      variant: "primary",
      permission: "replicate",
      scope: null,
      disabledReason: can("replicate", null) && !peers.length && "Add a peer first.",
      onclick: () => openEnable(peers.map((peer) => peer.name)),
    }),
  );
  return { rows: peers };
}

/**
 * The response has one `nextOffset` for both lists, so request an extra row to see whether this list
 * continues.
 */
const loadList =
  (name) =>
  async ({ limit, offset }) => {
    const page = await api.get("scalable-replication", {
      namespace: config.namespace,
      limit: limit + 1,
      offset,
    });
    const rows = page[name].map((row) => ({ scope: row.topic?.replace("topic://", ""), ...row }));
    return { rows: rows.slice(0, limit), nextOffset: rows.length > limit ? offset + limit : null };
  };

mountFailover(byId("failover-verdicts"), byId("failover"));
remoteTable(byId("peers"), {
  label: "Peers",
  key: (peer) => peer.name,
  paged: false,
  prefix: "peers-",
  intervalMs: INTERVAL_MS,
  load: loadPeers,
  columns: [
    {
      label: "Peer",
      cell: (peer) => [h("b", {}, peer.name), h("p", { class: "muted small nowrap" }, peer.url)],
    },
    { label: "State", cell: peerState },
    ...trafficColumns,
    { label: "Actions", numeric: true, cell: peerMenu },
  ],
  empty: () =>
    emptyState({
      icon: "globe",
      title: "No peers",
      text: can("replicate", null)
        ? "Add another installation to replicate topics to it."
        : "You need the replicate permission to see peers.",
    }),
});
remoteTable(byId("rules"), {
  label: "Rules",
  key: (rule) => `${rule.peer} ${rule.scope}`,
  prefix: "rules-",
  pageSize: 10,
  load: loadList("rules"),
  /** @type {import("../kit/table.js").Column<Api.ReplicationRule>[]} */
  columns: [
    {
      label: "Scope",
      cell: ({ scope, paused }) => [h("a", { href: scopeUrl(scope) }, scope), " ", paused && pill("Paused")],
    },
    {
      label: "Covers",
      cell: ({ scope }) => (scopeLevel(scope) === "topic" ? "One topic" : "All current and future topics"),
    },
    { label: "Peer", cell: (rule) => rule.peer },
    { label: "Backlog quota", numeric: true, cell: (rule) => formatQuota(rule.backlogQuotaBytes) },
    { label: "Actions", numeric: true, cell: ruleMenu },
  ],
  empty: () => emptyState({ title: "No rules", text: "Enable replication for a namespace or topic." }),
});
remoteTable(byId("links"), {
  label: "Replicated topics",
  key: (link) => `${link.peer} ${link.scope}`,
  intervalMs: INTERVAL_MS,
  load: loadList("links"),
  /** @type {import("../kit/table.js").Column<Api.ReplicationLink & {scope: string}>[]} */
  columns: [
    { label: "Topic", cell: ({ scope }) => h("a", { href: topicUrl(scope) }, scope) },
    { label: "Peer", cell: (link) => link.peer },
    { label: "State", cell: linkState },
    ...trafficColumns,
    { label: "Actions", numeric: true, cell: linkMenu },
  ],
  empty: () => emptyState({ icon: "layers", title: "No replicated topics" }),
});
