/** The progress of all migrations, and the dry run and the cut-over of those that copy a Pulsar topic. */

import {
  actionDialog,
  api,
  banner,
  button,
  byId,
  emptyState,
  facts,
  format,
  h,
  meter,
  openDialog,
  pageUrl,
  pill,
  remoteTable,
  timestamp,
  topicUrl,
} from "../kit/index.js";
import { inPlaceDetails, inPlaceProgress } from "../migrations/in_place.js";

const STATES = {
  COPYING: ["Copying", "accent"],
  READY: ["Ready to cut over", "success"],
  PREPARING: ["Preparing segments", "accent"],
  MIGRATING: ["Migrating", "warning"],
  COPYING_POLICIES: ["Copying policies", "accent"],
  VERIFYING: ["Verifying", "accent"],
  TERMINATING: ["Terminating source", "warning"],
  COMPLETED: ["Completed", "success"],
  FAILED: ["Failed", "danger"],
  CANCELLED: ["Cancelled"],
};
const TYPES = { STREAM: "Stream", KEY_SHARED: "Key-shared stream", QUEUE: "Queue" };

const note = (text) => h("p", { class: "muted small" }, text);
const shortName = (name) => name.replace(/^(topic|persistent):\/\//, "");
/** @param {Api.Migration} migration @param {string} field */
const total = (migration, field) =>
  migration.partitions.reduce((sum, partition) => sum + partition[field], 0);
/** @param {Api.Migration|Api.MigrationPreview} migration */
const clients = ({ producers, consumers }) =>
  `${format.count(producers, "producer")}, ${format.count(consumers, "consumer")}`;
/** @param {Api.Migration|Api.MigrationPreview} migration */
const warnings = (migration) =>
  migration.warnings.map(({ message }) => banner({ tone: "warning", text: message }));
/**
 * @param {Api.Migration} migration @param {"cutOver"|"resume"|"cancel"} action @param {object} [body]
 * @returns {Api.Request}
 */
const post = ({ topic }, action, body) => ({
  method: "POST",
  path: api.path("scalable", shortName(topic), "migration", action),
  body,
});

/** @param {Api.Migration|Api.MigrationPreview} migration */
function summary(migration) {
  return {
    "Active segments": format.number(migration.segments),
    Subscriptions:
      Object.entries(migration.subscriptions)
        .map(([name, type]) => `${name} (${TYPES[type] ?? "unknown type"})`)
        .join(", ") || "None",
    "Connected to the source": clients(migration),
  };
}

function parseTopic(text) {
  if (!/^[^/]+\/[^/]+\/[^/]+$/.test(shortName(text))) throw new Error("Expected tenant/namespace/topic.");
  if (shortName(text).startsWith("pulsar."))
    throw new Error("This name belongs to an attached cluster. Use Migrate in place for its topics.");
  return shortName(text);
}

function start() {
  /** @returns {Api.Request} */
  const request = ({ topic, source, segments }) => ({
    method: "POST",
    path: api.path("scalable", topic, "migrate"),
    body: { source, segments },
  });
  actionDialog({
    title: "Copy a Pulsar topic to this server",
    submitLabel: "Start copying",
    description: "The source keeps working, and you can cancel until the cut-over.",
    fields: [
      {
        name: "source",
        label: "Pulsar topic",
        required: true,
        placeholder: "persistent://public/default/orders",
        parse: parseTopic,
        errorCodes: ["source_not_found", "source_not_migratable"],
      },
      {
        name: "topic",
        label: "New topic",
        help: "Optional. Defaults to the same name.",
        parse: (text, { source }) => (text ? parseTopic(text) : source),
        errorCodes: ["topic_exists", "namespace_not_found"],
      },
      {
        name: "segments",
        label: "Active segments",
        type: "number",
        min: 1,
        help: "Optional. Defaults to the number of partitions.",
      },
    ],
    async preview(values) {
      /** @type {Api.MigrationPreview} */
      const plan = await api.send({ ...request(values), query: { preview: true } });
      const size = {
        Partitions: format.number(plan.partitions),
        "Entries to copy": `${format.number(plan.entries)} (${format.bytes(plan.sizeBytes)})`,
      };
      return [facts({ ...size, ...summary(plan) }), warnings(plan)];
    },
    request,
    cli: ({ topic, source, segments }) => [
      "migrations",
      "start",
      topic,
      "--source",
      source,
      ...(segments ? ["--segments", segments] : []),
    ],
  });
}

/** @param {Api.Migration} migration */
function cutOver(migration) {
  const subscriptions = Object.entries(migration.subscriptions);
  const types = (values) => subscriptions.map(([name], index) => [name, values[`type${index}`]]);
  const acceptable = migration.warnings.filter(({ kind }) => kind !== "subscription_type");
  const accept = [...new Set(acceptable.map(({ kind }) => kind))];
  actionDialog({
    title: "Cut over",
    submitLabel: "Terminate source and cut over",
    description: h(
      "div",
      { class: "stack" },
      banner({
        tone: "danger",
        title: "This cannot be undone",
        text: `${migration.source} will never accept messages again. It is not deleted.`,
      }),
      h(
        "p",
        {},
        "Stop its producers and consumers first. A worker verifies the copy, terminates the source and creates the new topic.",
      ),
    ),
    fields: [
      ...subscriptions.map(([name, value], index) => ({
        name: `type${index}`,
        label: name,
        group: "Subscription types",
        type: "select",
        options: value ? TYPES : { "": "Unknown: choose a type", ...TYPES },
        value: value ?? "",
        required: true,
      })),
      ...acceptable.map(({ message }, index) => ({
        name: `accept${index}`,
        label: message,
        group: "Accept each change for applications",
        type: "checkbox",
        required: true,
      })),
      {
        name: "force",
        label: "Allow connected consumers",
        type: "checkbox",
        help: "The new topic redelivers the messages that they acknowledge after the cut-over.",
      },
    ],
    confirmText: migration.source.split("/").at(-1),
    request: (values) =>
      post(migration, "cutOver", {
        terminateSource: migration.source,
        accept,
        force: values.force,
        subscriptionTypes: Object.fromEntries(types(values)),
      }),
    cli: (values) => [
      "migrations",
      "cut-over",
      shortName(migration.topic),
      ...accept.flatMap((kind) => ["--accept", kind]),
      ...(values.force ? ["--force"] : []),
      ...types(values).flatMap((pair) => ["--subscription-type", pair.join("=")]),
    ],
  });
}

/** @param {Api.Migration} migration */
function confirm(migration, action, options) {
  actionDialog({
    ...options,
    request: () => post(migration, action),
    cli: () => ["migrations", action, shortName(migration.topic)],
  });
}

/** @param {Api.Migration} migration */
function showDetails(migration) {
  const { error } = migration;
  const partitions = migration.partitions.map(({ partition, copiedMessages, remainingEntries }) => [
    `Partition ${partition}`,
    `${format.count(copiedMessages, "message")} copied. Entries left: ${format.number(remainingEntries)}`,
  ]);
  openDialog({
    title: shortName(migration.topic),
    wide: Boolean(migration.inPlace),
    content: h(
      "div",
      { class: "stack" },
      error && banner({ tone: "danger", text: `${error.reason} ${error.hint}` }),
      migration.inPlace
        ? inPlaceDetails(migration)
        : [warnings(migration), facts({ ...summary(migration), ...Object.fromEntries(partitions) })],
    ),
  });
}

/** @param {Api.Migration} migration */
function progress(migration) {
  if (migration.inPlace) return inPlaceProgress(migration);
  if (migration.state === "CANCELLED") return "–";
  const [messages, verified, copied, remaining] = [
    "copiedMessages",
    "verifiedMessages",
    "copiedEntries",
    "remainingEntries",
  ].map((field) => total(migration, field));
  const size = `${format.count(messages, "message")}, ${format.bytes(total(migration, "copiedBytes"))}`;
  if (migration.endedAtMs) return size;
  const isVerifying = migration.state === "VERIFYING" && remaining === 0;
  const [done, all] = isVerifying ? [verified, messages] : [copied, copied + remaining];
  const ratio = all ? done / all : 1;
  return [
    note(`${format.percent(ratio)} ${isVerifying ? "verified" : "copied"} · ${size}`),
    meter(ratio, "accent"),
  ];
}

/** @param {Api.Migration} migration */
function status(migration) {
  const detail =
    migration.error?.reason ?? (!migration.endedAtMs && !migration.inPlace && clients(migration));
  return [
    migration.blocked ? pill("Blocked", "danger") : pill(...STATES[migration.state]),
    detail && note(detail),
  ];
}

/** @param {Api.Migration} migration */
function actions(migration) {
  const { state, blocked, endedAtMs, inPlace } = migration;
  const canCancel = inPlace ? state === "PREPARING" : !endedAtMs && (blocked || state !== "TERMINATING");
  const change = (label, onclick) => button(label, { permission: "superuser", onclick });
  return h(
    "div",
    { class: "row" },
    button("Details", { onclick: () => showDetails(migration) }),
    !blocked && ["COPYING", "READY"].includes(state) && change("Cut over…", () => cutOver(migration)),
    blocked &&
      change("Resume…", () =>
        confirm(migration, "resume", { title: "Resume migration", description: migration.error.hint }),
      ),
    canCancel &&
      change("Cancel…", () =>
        confirm(migration, "cancel", {
          title: "Discard migration",
          danger: true,
          description: inPlace
            ? "The topic stays classic."
            : "The copy is deleted. The source keeps its messages.",
        }),
      ),
  );
}

/** @param {Api.Migration} migration */
function names({ topic, source, state, inPlace }) {
  return [
    state === "COMPLETED"
      ? h("a", { href: topicUrl(topic) }, shortName(topic))
      : h("b", {}, shortName(topic)),
    note(inPlace ? "In place, within Pulsar" : `Copy of ${source}`),
  ];
}

byId("start").append(
  button("Migrate in place", { href: `${pageUrl("topics")}?kind=classic` }),
  button("Copy a topic here", { icon: "plus", permission: "superuser", onclick: start }),
);
remoteTable(byId("migrations"), {
  label: "Migrations",
  intervalMs: 2000,
  key: (migration) => `${migration.topic} ${migration.createdAtMs}`,
  load: (page) => api.get("scalable-migrations", page).then((body) => ({ ...body, rows: body.migrations })),
  /** @type {import("../kit/table.js").Column<Api.Migration>[]} */
  columns: [
    { label: "Topic", cell: names },
    { label: "State", cell: status },
    { label: "Progress", cell: (migration) => h("div", { class: "nowrap" }, progress(migration)) },
    { label: "Started", cell: (migration) => timestamp(migration.createdAtMs) },
    { label: "Actions", cell: actions },
  ],
  empty: () =>
    emptyState({
      icon: "import",
      title: "No migrations yet",
      text: "Turn a partitioned or plain Pulsar topic into a scalable topic.",
    }),
});
