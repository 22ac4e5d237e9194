/** What the lists of topics and subscriptions can do with their selected rows. */

import { changeAction } from "../admin/changes.js";
import {
  describeUnknown,
  describeUse,
  findSharedSchemaWarning,
  isProtected,
  loadDependents,
  nameSome,
  summarizeDependents,
} from "../admin/dependents.js";
import { cloneChanges } from "../admin/documents.js";
import { chosenValue, settingFields } from "../admin/settings.js";
import { OUTCOME_UNKNOWN } from "../kit/bulk.js";
import {
  api,
  can,
  creationDeniedReason,
  deniedReason,
  format,
  isAttached,
  mapLimited,
  parseName,
  parsePairs,
} from "../kit/index.js";
import { bulkPeerWarning, readUnlessRefused } from "../replication/shared_progress.js";
import { describeDoubt, environmentOf } from "../stats/environments.js";
import {
  describeInternal,
  isReserved,
  subscriptionEnvironment,
  subscriptionNamespace,
} from "../stats/subscriptions.js";
import { clearRequest } from "../subscriptions/clear.js";
import { pauseAction, resumeAction } from "../subscriptions/pause.js";
import { refusal } from "../subscriptions/refusals.js";
import { resetAction } from "../subscriptions/reset.js";
import { undoAction } from "../subscriptions/undo.js";

const MAX_LISTED_NAMES = 10_000;

/** @param {Pick<Api.TopicSummary, "namespace"|"name">} summary */
const fullName = ({ namespace, name }) => `${namespace}/${name}`;
const topicPath = (topic, ...parts) => api.path("scalable", fullName(topic), ...parts);
const subscriptionPath = ({ topic, name }, ...parts) => api.subscriptionPath(topic, name, ...parts);
const forceField = (label) => ({
  name: "force",
  label,
  type: "checkbox",
  help: "Without this, the server does not delete those that are in use.",
});

/** @param {{topic: string, name: string}} subscription */
async function previewClearing(subscription) {
  /** @type {Api.SeekPreview} */
  const move = await api.send({ ...clearRequest(subscription), query: { preview: true } });
  return { note: describeClearing(move), move };
}

/** @param {Api.SeekPreview} move */
function describeClearing({ backlogBefore, backlogAfter, expiringMessages, harmful, estimated }) {
  if (estimated) {
    const entries = format.count(backlogBefore, "entry", "entries");
    return `skips about ${entries} (Pulsar may delete them at once, and has no undo)`;
  }

  const skips = `skips ${format.count(backlogBefore - backlogAfter, "message")}`;
  if (expiringMessages === null) return `${skips} (retention may then delete some)`;
  if (expiringMessages) return `${skips} (retention then deletes ${format.number(expiringMessages)})`;
  return harmful ? `${skips} (a size limit may then delete them at once)` : skips;
}

/** @param {Api.TopicSummary} topic */
async function listClearable(topic) {
  const { subscriptions } = await api.get(topicPath(topic, "subscriptions"));
  return subscriptions
    .filter(({ name, type }) => type !== "CHECKPOINT" && !isReserved(name))
    .map(({ name }) => ({ topic: fullName(topic), name }));
}

/** @param {Api.TopicSummary} topic */
async function previewClearings(topic) {
  const clearings = [];
  for (const subscription of await listClearable(topic)) {
    const uncounted = (error) => ({ note: `is not counted (${error.reason})`, move: null });
    clearings.push({ subscription, ...(await previewClearing(subscription).catch(uncounted)) });
  }

  const notes = clearings.map(({ subscription, note }) => `${subscription.name} ${note}`);
  return { note: nameSome(notes) || "no subscription", clearings };
}

/** Clear every previewed subscription that allows it, and then report those that failed. */
async function clearBacklogs(_topic, _values, previewed) {
  if (!previewed) throw new api.ApiError(409, { reason: "The server has refused the preview." });

  const failures = [];
  let code = "";
  for (const { subscription, move } of previewed.clearings) {
    await api.send(clearRequest(subscription, move)).catch((error) => {
      failures.push(`${subscription.name}: ${error.message}`);
      if (error.code === OUTCOME_UNKNOWN) code = error.code;
    });
  }
  if (failures.length > 0) throw new api.ApiError(409, { reason: failures.join(" "), code });
}

/** @param {Api.TopicSummary[]} topics */
async function warnOfTopicPeers(topics) {
  const replicated = await mapLimited(topics, async (topic) => {
    const { subscriptions = [] } = await readUnlessRefused(topicPath(topic, "subscriptions"));
    return subscriptions
      .filter((subscription) => subscription.replicated)
      .map(({ name }) => ({ topic: fullName(topic), name }));
  });
  return bulkPeerWarning(replicated.flat());
}

/** @param {string} topic */
async function describeDeletion(topic) {
  if (await isProtected(topic)) return "stays, because it is protected from deletion";
  const [dependents, schemaWarning] = await Promise.all([
    loadDependents(topic),
    findSharedSchemaWarning(topic),
  ]);
  return [schemaWarning, summarizeDependents(dependents)].filter(Boolean).join(" · ");
}

/** The server refuses a whole list if it cannot make one change. @param {Api.TopicSummary} topic */
const findChangeObstacle = (topic) =>
  (isAttached(topic.namespace) && "in Pulsar") || (!can("admin", fullName(topic)) && "no admin permission");

/** Return the fields of all settings that a topic has. Only those of the chosen setting are shown. */
async function loadSettingFields() {
  const { settings } = await api.get("configuration/settings");
  const declarations = settings.filter(({ levels }) => levels.includes("topic"));
  const labelOf = ({ label, group }) => (group === "threshold" ? `Problem threshold: ${label}` : label);

  const choice = {
    name: "declaration",
    label: "Change",
    type: "select",
    options: Object.fromEntries(declarations.map((declaration) => [declaration.name, labelOf(declaration)])),
    parse: (name) => declarations.find((declaration) => declaration.name === name),
  };
  const fieldsOf = (declaration) =>
    settingFields(declaration, "topic").map((field) => ({
      ...field,
      help: field.help ?? declaration.help,
      when: (values) => values.declaration === declaration && (field.when?.(values) ?? true),
    }));
  return [choice, ...declarations.flatMap(fieldsOf)];
}

const settingChanges = (topics, setting, value) =>
  topics.map((topic) => ({ target: fullName(topic), setting, new: value }));

/** @param {Api.TopicSummary} topic @param {Record<string, string>} added */
async function propertiesChange(topic, added) {
  // They may have changed since the row was selected.
  const old = await api.get(topicPath(topic, "properties"));
  return { target: fullName(topic), setting: "properties", old, new: { ...old, ...added } };
}

/** A topic's grants are deleted with it, so a role that had only those is refused. */
const isGone = (error) => [403, 404].includes(error.status);

/**
 * Return a `findDeleted` that asks once about the rows of each parent.
 * `listNames` returns the names that exist in a parent.
 */
const findDeletedBy = (parentOf, listNames) => async (rows) => {
  const lists = await mapLimited([...Map.groupBy(rows, parentOf)], async ([parent, members]) => {
    const names = await listNames(parent, members).catch((error) => (isGone(error) ? [] : null));
    const existing = new Set(names);
    return names ? members.filter((row) => !existing.has(row.name)) : [];
  });
  return lists.flat();
};

/** @param {Api.TopicSummary[]} topics */
async function probeTopicNames(topics) {
  const names = await mapLimited(topics, (topic) =>
    api.get(topicPath(topic, "properties")).then(
      () => topic.name,
      (error) => (isGone(error) ? null : topic.name),
    ),
  );
  return names.filter(Boolean);
}

/** @param {string} namespace @param {Api.TopicSummary[]} selected */
async function listTopicNames(namespace, selected) {
  if (!can("lookup", namespace)) return probeTopicNames(selected);

  /** @type {any} */
  const path = api.path("scalable", namespace); // Its type would be that of a topic's path.
  const names = /** @type {string[]} */ (await api.send({ path, query: { limit: MAX_LISTED_NAMES } }));
  return names.length < MAX_LISTED_NAMES
    ? names.map((name) => name.split("/").at(-1))
    : probeTopicNames(selected);
}

async function listSubscriptionNames(topic) {
  const { subscriptions } = await api.get(api.path("scalable", topic, "subscriptions"));
  return subscriptions.map(({ name }) => name);
}

/** @param {Api.TopicSummary} topic */
const lacksAdmin = (topic) => !can("admin", fullName(topic));

/** @type {import("../kit/bulk.js").Bulk} */
export const topicActions = {
  noun: "topic",
  findDeleted: findDeletedBy((topic) => topic.namespace, listTopicNames),
  name: fullName,
  namespace: (topic) => topic.namespace,
  doubt: (topics) =>
    describeDoubt(
      topics.map((topic) => topic.namespace),
      topics.map((topic) => environmentOf(topic.namespace, topic.properties)),
    ),
  actions: [
    changeAction({
      label: "Set properties",
      icon: "tag",
      permission: "admin",
      description: "Each topic keeps its other properties.",
      fields: [
        {
          name: "properties",
          label: "Properties",
          type: "textarea",
          required: true,
          placeholder: "team=sales",
          help: "Enter one key=value pair per line.",
          parse: parsePairs,
        },
      ],
      skipReason: findChangeObstacle,
      changes: (topics, { properties }) => mapLimited(topics, (topic) => propertiesChange(topic, properties)),
    }),
    changeAction({
      label: "Set retention",
      icon: "timer",
      permission: "admin",
      description: "Retention deletes messages that every subscription has acknowledged.",
      fields: [
        {
          name: "retention",
          label: "Retention",
          required: true,
          help: "For example, 7 days or forever.",
          errorCodes: ["invalid_parameter"],
        },
      ],
      skipReason: findChangeObstacle,
      changes: (topics, { retention }) => settingChanges(topics, "retention", retention),
    }),
    changeAction({
      label: "Change setting",
      icon: "pencil",
      permission: "admin",
      description: "To cover future topics too, change the setting of their namespace instead.",
      loadFields: loadSettingFields,
      skipReason: findChangeObstacle,
      changes: (topics, { declaration, ...values }) =>
        settingChanges(topics, declaration.name, chosenValue(declaration, values)),
    }),
    changeAction({
      label: "Clone",
      icon: "copy",
      permission: "admin",
      description:
        "Creates empty topics with the same properties, settings and autoscaling policy. Subscriptions, schemas, grants and one-time scaling windows are not copied.",
      fields: [{ name: "suffix", label: "Name suffix", required: true, value: "-copy", parse: parseName }],
      disabledReason(topics) {
        const reasons = topics.map(({ namespace }) => creationDeniedReason(namespace));
        return reasons.every(Boolean) ? reasons[0] : null;
      },
      skipReason: (topic) =>
        findChangeObstacle(topic) ||
        (!can("admin", topic.namespace) && `no admin permission on ${topic.namespace}`),
      changes: (topics, { suffix }) => cloneChanges(topics.map(fullName), suffix),
    }),
    {
      label: "Clear backlogs",
      icon: "eraser",
      permission: "consume",
      danger: true,
      description:
        "Every subscription of these topics will skip all its unacknowledged messages, and retention then deletes them. Checkpoint groups and replication links keep their positions.",
      request: (topic) => clearRequest({ topic: fullName(topic), name: "SUBSCRIPTION" }),
      previewRow: previewClearings,
      preview: warnOfTopicPeers,
      send: clearBacklogs,
    },
    {
      label: "Delete",
      icon: "trash-2",
      permission: "admin",
      danger: true,
      description:
        "This deletes the topics with all their messages, subscriptions and grants. You cannot undo this.",
      fields: [forceField("Disconnect their producers and consumers")],
      disabledReason: (topics) =>
        topics.every(lacksAdmin) ? deniedReason("admin", fullName(topics[0])) : null,
      skipReason: (topic) => lacksAdmin(topic) && "no admin permission",
      previewRow: async (topic) => ({ note: await describeDeletion(fullName(topic)).catch(describeUnknown) }),
      request: (topic, query) => ({
        method: "DELETE",
        path: topicPath(topic),
        query,
        headers: { Prefer: "respond-async" },
      }),
    },
  ],
};

/** @type {import("../kit/bulk.js").Bulk} */
export const subscriptionActions = {
  noun: "subscription",
  findDeleted: findDeletedBy((subscription) => subscription.topic, listSubscriptionNames),
  name: ({ topic, name }) => `${name} on ${topic}`,
  namespace: subscriptionNamespace,
  doubt: (subscriptions) =>
    describeDoubt(subscriptions.map(subscriptionNamespace), subscriptions.map(subscriptionEnvironment)),
  actions: [
    pauseAction,
    resetAction,
    resumeAction,
    undoAction,
    {
      label: "Clear backlog",
      icon: "eraser",
      permission: "consume",
      danger: true,
      description: "These subscriptions will skip all their unacknowledged messages.",
      skipReason: (row) => describeInternal(row.name) || refusal(row, "clearBacklog"),
      previewRow: previewClearing,
      preview: bulkPeerWarning,
      request: (subscription, _, previewed) => clearRequest(subscription, previewed?.move),
    },
    {
      label: "Delete",
      icon: "trash-2",
      permission: "consume",
      danger: true,
      description:
        "The subscriptions lose their positions, and retention may then delete their backlogs. You cannot undo this.",
      fields: [forceField("Disconnect their consumers")],
      previewRow: async (subscription) => ({ note: describeUse(subscription) }),
      skipReason: (row) => describeInternal(row.name) || refusal(row, "delete"),
      request: (subscription, query) => ({ method: "DELETE", path: subscriptionPath(subscription), query }),
    },
  ],
};
