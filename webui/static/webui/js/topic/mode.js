/** The dialog that shows or changes an attached topic's mode, and sets the retention that Manage needs. */

import { applyChanges } from "../admin/changes.js";
import { UNLIMITED } from "../admin/settings.js";
import {
  actionDialog,
  api,
  banner,
  deniedReason,
  facts,
  h,
  openDialog,
  refusedReason,
  supports,
  toast,
} from "../kit/index.js";
import { MODE_FIELD, MODES } from "../scaling/modes.js";
import { topic } from "./store.js";

const EFFECTS = {
  observe: "This server leaves the topic's scaling to Pulsar.",
  advise: "This server shows what its policy would do, and leaves the scaling to Pulsar.",
  manage: "This server splits and merges the topic. Pulsar's autoscaler is off for it.",
};

/** @param {Api.Attachment} attachment */
function describeEffect({ mode, managed, stale, obstacle }) {
  if (obstacle) return `This server does not scale the topic, because ${obstacle.reason}.`;
  if (mode === "manage" && (stale || !managed))
    return "This server scales the topic after the next successful poll.";
  return EFFECTS[mode];
}

/** @param {Api.Attachment} attachment */
export function openMode(attachment) {
  const { cluster, remoteName, mode } = attachment;
  const denial = deniedReason("superuser");
  if (!denial) return openChange(attachment);

  openDialog({
    title: "Mode",
    content: h(
      "div",
      { class: "stack" },
      facts({ "Pulsar cluster": cluster, "Name in Pulsar": remoteName, Mode: MODES[mode] }),
      h("p", {}, describeEffect(attachment)),
      h("p", { class: "muted" }, `You cannot change the mode. ${denial}`),
    ),
  });
}

/** @param {Api.Attachment} attachment */
async function openChange(attachment) {
  const { cluster, remoteName, topicMode } = attachment;
  const loaded = await Promise.all([
    api.get(api.path("scalable-attachments", cluster)),
    api.get(topic.path("settings")),
  ]).catch((error) => toast(error.message, "danger"));
  if (!loaded || document.querySelector("dialog[open]")) return;

  const [{ mode: clusterMode }, { settings, incarnation }] = loaded;
  const retention = settings.find(({ name }) => name === "retention");
  const isManage = ({ mode }) => (mode === "inherit" ? clusterMode : mode) === "manage";
  const offersRetention = (values) => isManage(values) && retention?.value === 0 && supports("policies");
  /** @returns {Api.Request} */
  const request = ({ mode }) => ({
    method: "PUT",
    path: topic.path("attachment"),
    body: { mode: mode === "inherit" ? null : mode },
  });

  actionDialog({
    title: "Change mode",
    submitLabel: "Save",
    description: `The topic is ${remoteName} in Pulsar cluster ${cluster}. ${describeEffect(attachment)}`,
    fields: [
      {
        ...MODE_FIELD,
        options: { inherit: `Same as the cluster (${MODES[clusterMode]})`, ...MODES },
        value: topicMode ?? "inherit",
      },
      {
        name: "retention",
        label: "Set the topic's retention to",
        value: "7 days",
        help: "The topic has none, and Manage needs one. Choose more than any reader will fall behind. Pulsar then stores acknowledged messages for this long.",
        errorCodes: ["invalid_parameter"],
        required: true,
        when: offersRetention,
      },
    ],
    preview: async (values) =>
      isManage(values) && !offersRetention(values) ? describeCover(retention) : null,
    submitsEarly: true,
    isUnchanged: (values) => values.mode === (topicMode ?? "inherit") && !offersRetention(values),
    request,
    seen: attachment,
    async send(values) {
      if (offersRetention(values)) await setRetention(retention.own, values.retention, incarnation);
      return api.send(request(values));
    },
    cli: ({ mode }) => ["pulsar", "set-mode", topic.name, mode],
    successMessage: "Saved the mode.",
  });
}

/** @param {Api.SettingValue} [retention] */
function describeCover(retention) {
  if (!retention || retention.value === null)
    return h("p", {}, "The topic's retention could not be read. Manage starts only if it has one.");

  if (retention.value === 0) {
    return banner({
      tone: "warning",
      title: "The topic has no retention, so Manage waits until it has one.",
      text: refusedReason("policies"),
    });
  }
  const lag = retention.value === UNLIMITED ? "any lag" : `a lag of up to ${retention.text}`;
  return [
    h(
      "p",
      {},
      `The retention covers ${lag}. Beyond it, Pulsar keeps sealed segments only for subscriptions, and not for readers or checkpoint consumers.`,
    ),
    h("p", { class: "muted small" }, retention.help),
  ];
}

/** Without `allowDisruption`, the server refuses to shorten a retention that somebody has set meanwhile. */
async function setRetention(old, value, incarnation) {
  const change = { target: topic.name, setting: "retention", old, new: value, incarnation };
  await applyChanges([change]);
}
