/** The banner that shows an attached topic's cluster, mode and freshness. */

import { api, banner, button, byId, can, format, poll, render } from "../kit/index.js";
import { openMode } from "./mode.js";
import { topic } from "./store.js";

const EFFECTS = {
  observe: "This server leaves the topic's scaling to Pulsar.",
  advise: "This server shows what its policy would do, and leaves the scaling to Pulsar.",
  manage: "This server splits and merges the topic. Pulsar's autoscaler is off for it.",
};

/** @param {Api.Attachment} attachment */
function describe({ cluster, remoteName, mode, managed, stale, polledAtMs, error, ...state }) {
  const title = `${remoteName} in Pulsar cluster ${cluster}`;
  if (!polledAtMs && !error) return { title, text: "Its figures are unknown until a poll has read them." };

  if (stale) {
    const age = polledAtMs ? `was last read ${format.relative(polledAtMs)}` : "has not been read yet";
    return {
      tone: "warning",
      title: `The data from Pulsar cluster ${cluster} is stale.`,
      text: `The topic ${age}. Its segments and consumers are shown as they were then. This server does not scale it until a poll succeeds. ${error ?? ""}`,
    };
  }
  if (state.obstacle) {
    const { reason, remedy } = state.obstacle;
    const consequence = state.pulsarAutoscalerOff
      ? "Pulsar's autoscaler is off, so nothing scales the topic now."
      : "Pulsar's autoscaler is unchanged.";
    return {
      tone: "warning",
      title: `This server does not scale the topic, because ${reason}.`,
      text: `${consequence} ${remedy}`,
    };
  }
  const effect =
    mode === "manage" && !managed ? "The next poll turns Pulsar's autoscaler off." : EFFECTS[mode];
  return { title, text: `${effect} Backlogs count entries, which can be batches of messages.` };
}

/** Poll, because the watch sends nothing when the data goes stale for lack of a worker. */
export function mountAttachment() {
  const { stop } = poll({
    load: () => api.get(topic.path("attachment")),
    show(attachment) {
      const actions =
        can("superuser") &&
        button("Change mode…", { permission: "superuser", onclick: () => openMode(attachment) });
      render(byId("attachment"), banner({ ...describe(attachment), actions }));
    },
  });
  topic.gone.then(stop);
}
