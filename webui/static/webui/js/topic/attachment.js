/** An attached topic's badge, and the banner that says when its data is old or nothing can scale it. */

import { api, banner, button, byId, can, format, h, icon, poll, render } from "../kit/index.js";
import { MODES } from "../scaling/modes.js";
import { openMode } from "./mode.js";
import { topic } from "./store.js";

/** Return null if all is well. @param {Api.Attachment} attachment */
function findNotice(attachment) {
  const { cluster, stale, polledAtMs, error, obstacle } = attachment;
  if (!polledAtMs && !error) return { text: "The topic's figures are unknown until a poll has read them." };

  if (stale) {
    const age = polledAtMs
      ? `It was last read ${format.relative(polledAtMs)}, and its segments and consumers are shown as they were then.`
      : "It has not been read yet.";
    return {
      tone: "warning",
      title: `This server has no current data of the topic from Pulsar cluster ${cluster}.`,
      text: `${age} This server does not scale it until a poll succeeds. ${error ?? ""}`,
    };
  }
  if (obstacle) {
    const consequence = attachment.pulsarAutoscalerOff
      ? "Pulsar's autoscaler is off, so nothing scales the topic now."
      : "Pulsar's autoscaler is unchanged.";
    return {
      tone: "warning",
      title: `This server does not scale the topic, because ${obstacle.reason}.`,
      text: `${consequence} ${obstacle.remedy}`,
      actions:
        can("superuser") &&
        button("Change mode…", { permission: "superuser", onclick: () => openMode(attachment) }),
    };
  }
  return null;
}

/** @param {Api.Attachment} attachment */
const modeBadge = (attachment) =>
  h(
    "button",
    { type: "button", class: "pill accent", "aria-haspopup": "dialog", onclick: () => openMode(attachment) },
    `Pulsar · ${MODES[attachment.mode]}`,
    icon("chevron-down"),
  );

/** Poll, because the watch sends nothing when the data goes stale for lack of a worker. */
export function mountAttachment() {
  const { stop } = poll({
    load: () => api.get(topic.path("attachment")),
    show(attachment) {
      const notice = findNotice(attachment);
      render(byId("topic-status"), modeBadge(attachment));
      render(byId("attachment"), notice && banner(notice));
    },
  });
  topic.gone.then(stop);
}
