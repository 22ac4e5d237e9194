/** The attached Pulsar clusters. */

import {
  credentialBody,
  credentialFields,
  credentialOptions,
  hideSecrets,
  withoutCredentials,
} from "../admin/pulsar_credentials.js";
import { classicTopicsUrl } from "../classic/notice.js";
import {
  actionDialog,
  api,
  banner,
  button,
  byId,
  editedFields,
  emptyState,
  format,
  h,
  localTable,
  menu,
  onAction,
  pageUrl,
  parseList,
  parseNamespace,
  pill,
  poll,
  render,
  timestamp,
  topicsUrl,
} from "../kit/index.js";
import { MODE_FIELD, MODES } from "../scaling/modes.js";

const STATES = {
  CONNECTING: ["Connecting", "accent"],
  CONNECTED: ["Connected", "success"],
  STALE: ["Not polled", "warning"],
  DETACHING: ["Detaching", "accent"],
};
const ALLOWANCES = {
  messages: "Read messages and schemas",
  produce: "Send messages (also needs reading)",
  subscriptions: "Create, reset, clear and delete subscriptions",
  topics: "Create and delete topics",
  policies: "Change retention, TTL and backlog quotas",
  migrations: "Migrate classic topics in place (superusers only)",
};
const MAX_LINKS = 3;
const permission = "superuser";

const clusterPath = (name) => api.path("scalable-attachments", name);
const tenantPrefix = (name) => `pulsar.${name}.`;

/** @param {Api.AttachedCluster} [cluster] */
function settingsFields(cluster) {
  const hasSecret = cluster?.hasToken || cluster?.oauth2 || cluster?.hasClientCertificate;
  return [
    {
      name: "adminUrl",
      label: "Admin URL",
      required: true,
      placeholder: "http://pulsar:8080",
      value: cluster?.adminUrl,
    },
    { ...MODE_FIELD, value: cluster?.mode ?? "observe" },
    {
      name: "allows",
      label: "Allow users to",
      type: "checkboxes",
      options: ALLOWANCES,
      value: cluster?.allows ?? [],
      help: "They also need the usual permission here. Pulsar sees only the token's role.",
    },
    {
      name: "serviceUrl",
      label: "Service URL",
      placeholder: "pulsar://pulsar:6650",
      value: cluster?.serviceUrl,
      help: `Needed to read and send messages.${hasSecret ? " To change a URL, enter the secrets again." : ""}`,
    },
    {
      name: "namespaces",
      label: "Namespaces",
      value: cluster?.namespaces.join(", "),
      placeholder: "All namespaces",
      help: "Names such as public/default, separated by commas. Removing one deletes its history on this server.",
      parse: (text) => parseList(text.replace(/\s+/g, ",")).map(parseNamespace),
    },
    ...credentialFields(cluster),
  ];
}

const cliOptions = ({ mode, allows, serviceUrl, namespaces, ...credentials }) => [
  "--mode",
  mode,
  ...allows.flatMap((name) => ["--allow", name]),
  ...(serviceUrl ? ["--service-url", serviceUrl] : []),
  ...namespaces.flatMap((name) => ["--namespace", name]),
  ...credentialOptions(credentials),
];

/** Send the real secrets, but keep them out of the displayed curl command. */
const withHiddenSecrets = (request) => ({
  request: (values) => request(hideSecrets(values)),
  send: (values) => api.send(request(values)),
});

function openAttach() {
  actionDialog({
    title: "Attach cluster",
    fields: [
      {
        name: "cluster",
        label: "Name",
        required: true,
        placeholder: "prod",
        help: "Its tenants appear here as pulsar.NAME.TENANT.",
        errorCodes: ["attachment_conflict"],
      },
      ...settingsFields(),
    ],
    ...withHiddenSecrets(({ cluster, ...values }) => ({
      method: "PUT",
      path: clusterPath(cluster),
      body: { ...withoutCredentials(values), ...credentialBody(values) },
    })),
    cli: (values) => ["pulsar", "attach", values.cluster, values.adminUrl, ...cliOptions(values)],
    successMessage: "Attached the cluster.",
  });
}

/** @param {Api.RemovedNamespace[]} removed */
function removalBanner(removed) {
  const names = removed.map(({ namespace, topics }) =>
    // The count has only the scalable topics.
    topics > 0 ? `${namespace} (${format.count(topics, "topic")})` : namespace,
  );
  return banner({
    tone: "warning",
    title: `This removes ${names.join(", ")}.`,
    text: "This server deletes their grants, policies and history, and you cannot undo that. Pulsar keeps the topics and their messages.",
  });
}

/** @param {Api.AttachedCluster} cluster */
function openEdit(cluster) {
  const path = clusterPath(cluster.name);
  // By the form's values, so that a slow preview of an earlier edit cannot decide for this one.
  const removing = new WeakSet();
  let force = false;

  async function preview(values) {
    const body = editedFields(cluster, { namespaces: values.namespaces });
    if (!body.namespaces) return null;

    /** @type {Api.AttachmentPreview} */
    const { removed } = await api.send({ method: "POST", path, query: { preview: true }, body });
    if (removed.length === 0) return null;
    removing.add(values);
    return removalBanner(removed);
  }

  const editsOf = (values) => editedFields(cluster, withoutCredentials(values));
  /** @returns {Api.Request} */
  const request = (values) => ({
    method: "POST",
    path,
    query: { force: force || null },
    body: { ...editsOf(values), ...credentialBody(values, cluster) },
  });

  actionDialog({
    title: `Edit ${cluster.name}`,
    submitLabel: "Save",
    fields: settingsFields(cluster),
    preview,
    submitsEarly: true,
    confirmText(values) {
      force = removing.has(values);
      return force ? cluster.name : null;
    },
    request: (values) => request(hideSecrets(values)),
    send: (values) => api.send(request(values)),
    seen: cluster,
    cli: (values) => [
      "pulsar",
      "update",
      cluster.name,
      "--admin-url",
      values.adminUrl,
      ...cliOptions(values),
      ...(values.allows.length ? [] : ["--allow-nothing"]),
      ...(values.namespaces.length ? [] : ["--all-namespaces"]),
      ...(force ? ["--force"] : []),
    ],
    successMessage: "Saved the settings.",
  });
}

/** @param {Api.AttachedCluster} cluster */
function openDetach(cluster) {
  const { name } = cluster;
  actionDialog({
    title: "Detach cluster",
    description:
      "This restores Pulsar's autoscaler, and deletes the topics' history, policies and grants on this server. It deletes no messages.",
    fields: [
      {
        name: "force",
        label: "Force: finish even if Pulsar is unreachable",
        type: "checkbox",
        help: "Pulsar's autoscaler may then stay off. The audit log records what to restore.",
      },
    ],
    confirmText: name,
    request: (query) => ({ method: "DELETE", path: clusterPath(name), query }),
    seen: cluster,
    cli: ({ force }) => ["pulsar", "detach", name, ...(force ? ["--force"] : [])],
    successMessage: "Started detaching the cluster.",
  });
}

/** Confirm that all brokers are upgraded, or withdraw that. @param {Api.AttachedCluster} cluster */
function openConfirm({ name, brokersUpgraded }) {
  const description = brokersUpgraded
    ? "This server then changes no layout while some brokers cannot be asked for their version."
    : "Check that every broker of the cluster runs Pulsar 5.0.2 or later. If one is older, a split or merge can lose whole backlogs. The audit log records your confirmation.";
  actionDialog({
    title: brokersUpgraded ? "Withdraw the upgrade confirmation" : "Confirm that all brokers are upgraded",
    submitLabel: brokersUpgraded ? "Withdraw" : "Confirm",
    description,
    request: () => ({ method: "POST", path: clusterPath(name), body: { brokersUpgraded: !brokersUpgraded } }),
    cli: () => ["pulsar", "update", name, brokersUpgraded ? "--no-brokers-upgraded" : "--brokers-upgraded"],
    successMessage: "Saved the settings.",
  });
}

async function load() {
  const [{ clusters }, classic] = await Promise.all([
    api.get("scalable-attachments"),
    api.get("scalable-classic-topics", { limit: 1 }),
  ]);
  return Promise.all(
    clusters.map(async (cluster) => {
      const search = tenantPrefix(cluster.name);
      const { namespaces } = await api.get("namespaces", { search });
      return {
        ...cluster,
        mirrored: namespaces.filter((name) => name.startsWith(search)),
        classic: classic.clusters.find((totals) => totals.cluster === cluster.name),
      };
    }),
  );
}

function namespaceLinks({ name, mirrored }) {
  const link = (namespace) =>
    h("a", { href: topicsUrl(namespace) }, namespace.slice(tenantPrefix(name).length));
  return h(
    "div",
    { class: "row" },
    mirrored.slice(0, MAX_LINKS).map(link),
    mirrored.length > MAX_LINKS && h("a", { href: pageUrl("tenants") }, "More"),
  );
}

/** @param {Api.AttachedCluster} cluster */
function topicCount({ topics, topicLimit, polledAtMs }) {
  const title = "The limit is higher if the token may read the brokers' stats, as a Pulsar superuser's does";
  const limit = h("span", { class: "muted small", title }, ` of at most ${format.number(topicLimit)}`);
  return h("span", { class: "nowrap" }, format.number(topics), polledAtMs && limit);
}

/** @param {Api.ClassicTotals} [classic] */
function classicBanner(classic) {
  if (!classic || (classic.topics === 0 && classic.notices.length === 0)) return null;

  const { cluster, topics, notices } = classic;
  const href = classicTopicsUrl({ namespace: null, search: tenantPrefix(cluster) });
  return banner({
    title: topics > 0 && `Cluster ${cluster} also has ${format.count(topics, "classic topic")}.`,
    text: notices.join(" ") || "The table counts only its scalable topics.",
    actions: topics > 0 && button("View classic topics", { href }),
  });
}

/** @param {Api.AttachedCluster} cluster */
function statePill({ state, reachable }) {
  return state === "STALE" && !reachable ? pill("Unreachable", "danger") : pill(...STATES[state]);
}

/** @param {Api.AttachedCluster} cluster */
function problem({ name, state, reachable, error }) {
  if (state === "STALE" && reachable) {
    return banner({
      tone: "warning",
      title: `Cluster ${name} is not being polled.`,
      text: "The poll-attached-clusters task has not run. It needs a running worker and beat.",
    });
  }
  const title = {
    STALE: `Cluster ${name} is unreachable, so the figures of its topics are unknown.`,
    DETACHING: `Cluster ${name} stays attached until its autoscaler is restored.`,
  }[state];
  return (
    error &&
    banner({ tone: "warning", title: title ?? `Some topics of ${name} could not be polled.`, text: error })
  );
}

/** @param {Api.AttachedCluster} cluster */
function versionBanner(cluster) {
  const { name, obstacle, state, mode } = cluster;
  if (!obstacle || state === "DETACHING") return null;

  if (obstacle.cause === "unconfirmed_upgrade") {
    return banner({
      tone: mode === "manage" ? "warning" : undefined,
      title: `Some brokers of ${name} cannot be asked for their version.`,
      text: "Manage mode needs your confirmation that all of them run Pulsar 5.0.2 or later.",
      actions: button("Confirm…", { permission, onclick: () => openConfirm(cluster) }),
    });
  }
  return banner({
    tone: obstacle.cause === "outdated_brokers" ? "danger" : "warning",
    title: `This server changes nothing in ${name}, because ${obstacle.reason}.`,
    text: obstacle.remedy,
  });
}

/** @param {Api.AttachedCluster} cluster */
function versions({ brokers }) {
  const distinct = [...new Set(brokers.map(({ version }) => version ?? "Unknown"))].sort();
  const lines = brokers.map(({ broker, version }) =>
    h("p", { class: "muted small nowrap" }, `${broker ?? "Behind the URL"}: ${version ?? "unknown"}`),
  );
  const summary = distinct.join(", ") || "Unknown";
  return brokers.length > 1 ? h("details", {}, h("summary", {}, summary), lines) : summary;
}

const note = (content) => h("p", { class: "muted small cell-note" }, content);
/** @param {Api.AttachedCluster} cluster */
const lastPoll = ({ polledAtMs }) =>
  polledAtMs ? ["Polled ", timestamp(polledAtMs)] : "Waiting for a worker";

const table = localTable(byId("clusters"), {
  label: "Attached clusters",
  sort: "name",
  key: ({ name }) => name,
  /** @type {import("../kit/table.js").Column<Api.AttachedCluster & {mirrored: string[]}>[]} */
  columns: [
    { label: "Cluster", sort: "name", cell: ({ name, adminUrl }) => [h("b", {}, name), note(adminUrl)] },
    { label: "State", cell: (cluster) => [statePill(cluster), note(lastPoll(cluster))] },
    { label: "Version", phoneLabel: true, cell: versions },
    {
      label: "Mode",
      cell: ({ mode, allows }) => [MODES[mode], note(`Allows ${allows.join(", ") || "nothing else"}`)],
    },
    { label: "Namespaces", cell: namespaceLinks },
    {
      label: "Topics",
      numeric: true,
      phoneLabel: true,
      cell: (cluster) => [topicCount(cluster), note(`${format.number(cluster.managedTopics)}\u00a0managed`)],
    },
    {
      label: "Actions",
      numeric: true,
      cell: (cluster) =>
        menu("Change", [
          button("Edit", { icon: "pencil", permission, onclick: () => openEdit(cluster) }),
          cluster.brokersUpgraded &&
            button("Withdraw the upgrade confirmation", { permission, onclick: () => openConfirm(cluster) }),
          button("Detach", {
            icon: "unplug",
            variant: "danger",
            permission,
            onclick: () => openDetach(cluster),
          }),
        ]),
    },
  ],
  empty: () =>
    emptyState({
      icon: "plug",
      title: "No attached clusters",
      text: "Attach a Pulsar 5 cluster to see the graph, load and history of its scalable topics, and to list its classic ones.",
    }),
});

render(
  byId("actions"),
  button("Attach cluster", { icon: "plus", variant: "primary", permission, onclick: openAttach }),
);
onAction("attach", openAttach);
poll({
  element: byId("clusters"),
  load,
  show(clusters) {
    table.update(clusters);
    render(
      byId("problems"),
      clusters.map(problem),
      clusters.map(versionBanner),
      clusters.map(({ classic }) => classicBanner(classic)),
    );
  },
});
