/** What the lists of topics and subscriptions can do with their selected rows. */

import { copySettings } from "../admin/settings.js";
import { DURATION } from "../admin/units.js";
import { api, mapLimited, parseName, parsePairs } from "../kit/index.js";
import { bulkPeerWarning, readUnlessRefused } from "../replication/shared_progress.js";
import { describeMixture, environmentOf } from "../stats/environments.js";
import {
  describeInternal,
  isReserved,
  subscriptionEnvironment,
  subscriptionNamespace,
} from "../stats/subscriptions.js";
import { pauseAction, resumeAction } from "../subscriptions/pause.js";
import { resetAction } from "../subscriptions/reset.js";
import { undoAction } from "../subscriptions/undo.js";

/** @param {Pick<Api.TopicSummary, "namespace"|"name">} summary */
const fullName = ({ namespace, name }) => `${namespace}/${name}`;
const topicPath = (topic, ...parts) => api.path("scalable", fullName(topic), ...parts);
const subscriptionPath = ({ topic, name }, ...parts) => api.subscriptionPath(topic, name, ...parts);
/** @returns {Api.Request} */
const clearRequest = (subscription) => ({ method: "POST", path: subscriptionPath(subscription, "skip-all") });
const forceField = (label) => ({
  name: "force",
  label,
  type: "checkbox",
  help: "Without this, the server does not delete those that are in use.",
});

/**
 * Clear every subscription that allows it, and then report those that failed.
 * @param {Api.TopicSummary} topic
 */
async function clearBacklogs(topic) {
  const { subscriptions } = await api.get(topicPath(topic, "subscriptions"));
  const failures = [];
  for (const { name, type } of subscriptions) {
    if (type === "CHECKPOINT" || isReserved(name)) continue;
    await api
      .send(clearRequest({ topic: fullName(topic), name }))
      .catch((error) => failures.push(`${name}: ${error.message}`));
  }
  if (failures.length > 0) throw new api.ApiError(409, { reason: failures.join(" ") });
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

/** @param {Api.TopicSummary} topic @param {any} data */
const cloneOf = (topic, { suffix }) => ({ ...topic, name: topic.name + suffix });
/** @returns {Api.Request} */
const cloneRequest = (topic, values) => ({
  method: "PUT",
  path: topicPath(cloneOf(topic, values)),
  body: topic.properties,
});

/** @param {Api.TopicSummary} topic @param {any} values */
async function clone(topic, values) {
  const copy = cloneOf(topic, values);
  const { properties, autoScalePolicy } = await api.get(topicPath(topic));
  await api.send(cloneRequest({ ...topic, properties }, values));
  try {
    await copySettings(fullName(topic), fullName(copy));
    // A one-time window that has ended cannot be set anew.
    const body = { ...autoScalePolicy, oneTimeSchedules: undefined };
    if (autoScalePolicy) await api.send({ method: "POST", path: topicPath(copy, "autoScalePolicy"), body });
  } catch (error) {
    const reason = `Created ${copy.name}, but could not copy all settings. ${error.message}`;
    throw new api.ApiError(error.status, { reason });
  }
}

/** @returns {Api.Request} */
const propertiesRequest = (topic, { properties }) => ({
  method: "PUT",
  path: topicPath(topic, "properties"),
  body: { ...topic.properties, ...properties },
});

/** @type {import("../kit/bulk.js").Bulk} */
export const topicActions = {
  noun: "topic",
  name: fullName,
  namespace: (topic) => topic.namespace,
  doubt: (topics) => describeMixture(topics.map((topic) => environmentOf(topic.namespace, topic.properties))),
  actions: [
    {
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
      request: propertiesRequest,
      async send(topic, values) {
        // They may have changed since the row was selected.
        const properties = await api.get(topicPath(topic, "properties"));
        await api.send(propertiesRequest({ ...topic, properties }, values));
      },
    },
    {
      label: "Set retention",
      icon: "timer",
      permission: "admin",
      description: "Retention is how long a topic keeps messages that every subscription has acknowledged.",
      fields: [
        {
          name: "retentionSeconds",
          label: "Retention",
          required: true,
          help: `For example, ${DURATION.example}.`,
          parse: (text) => Math.ceil(DURATION.parse(text)),
        },
      ],
      request: (topic, body) => ({ method: "POST", path: topicPath(topic, "retentionPolicy"), body }),
    },
    {
      label: "Clone",
      icon: "copy",
      permission: "admin",
      description:
        "Creates empty topics with the same properties, settings and autoscaling policy. Subscriptions, schemas, grants and one-time scaling windows are not copied.",
      fields: [{ name: "suffix", label: "Name suffix", required: true, value: "-copy", parse: parseName }],
      request: cloneRequest,
      send: clone,
    },
    {
      label: "Clear backlogs",
      icon: "eraser",
      permission: "consume",
      danger: true,
      description:
        "Every subscription of these topics will skip all its unacknowledged messages, and retention then deletes them. Checkpoint groups and replication links keep their positions.",
      request: (topic) => clearRequest({ topic: fullName(topic), name: "SUBSCRIPTION" }),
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
  name: ({ topic, name }) => `${name} on ${topic}`,
  namespace: subscriptionNamespace,
  doubt: (subscriptions) => describeMixture(subscriptions.map(subscriptionEnvironment)),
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
      skipReason: ({ name }) => describeInternal(name),
      preview: bulkPeerWarning,
      request: clearRequest,
    },
    {
      label: "Delete",
      icon: "trash-2",
      permission: "consume",
      danger: true,
      description:
        "The subscriptions lose their positions, and retention may then delete their backlogs. You cannot undo this.",
      fields: [forceField("Disconnect their consumers")],
      skipReason: ({ name }) => describeInternal(name),
      request: (subscription, query) => ({ method: "DELETE", path: subscriptionPath(subscription), query }),
    },
  ],
};
