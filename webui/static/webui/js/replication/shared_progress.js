/** Name the peers that an action on a replicated subscription also reaches. */

import { api, banner, mapLimited } from "../kit/index.js";

const MAX_NAMED_SUBSCRIPTIONS = 10;

/** @param {Api.SubscriptionPeer} peer */
const describePeer = ({ name, hasConsumers }) => (hasConsumers ? `${name}, where its consumers run` : name);

/** Return a warning for a dialog's preview, or null if the subscription has no peers. */
export async function peerWarning(topic, subscription) {
  const { peers = [] } = await api.get(api.subscriptionPath(topic, subscription, "replication"));
  if (peers.length === 0) return null;
  return banner({
    tone: "warning",
    title: `This also applies to ${peers.map(describePeer).join("; ")}.`,
    text: "The subscription is replicated, so the messages that it skips here count as acknowledged there.",
  });
}

/**
 * Like `peerWarning`, for several subscriptions, each with its `topic` and `name`.
 * @param {Pick<Api.SubscriptionSummary, "topic"|"name">[]} subscriptions
 */
export async function bulkPeerWarning(subscriptions) {
  const found = await mapLimited(subscriptions, async ({ topic, name }) => {
    const { peers = [] } = await readUnlessRefused(api.subscriptionPath(topic, name, "replication"));
    return { label: `${name} on ${topic}`, peers };
  });
  const shared = found.filter(({ peers }) => peers.length > 0);
  if (shared.length === 0) return null;

  const names = new Set(shared.flatMap(({ peers }) => peers.map(({ name }) => name)));
  const labels = shared.slice(0, MAX_NAMED_SUBSCRIPTIONS).map(({ label }) => label);
  const others = shared.length > labels.length ? ` and ${shared.length - labels.length} more` : "";
  return banner({
    tone: "warning",
    title: `This also applies to ${[...names].sort().join("; ")}.`,
    text: `Skipped messages count as acknowledged there for these replicated subscriptions: ${labels.join(", ")}${others}.`,
  });
}

/** Like `peerWarning`, for a redrive to a subscription. */
export async function redrivePeerWarning(topic, subscription) {
  const { peers = [], activePeer } = await readUnlessRefused(
    api.subscriptionPath(topic, subscription, "replication"),
  );
  if (peers.length === 0) return null;
  return banner({
    tone: "warning",
    title: `This also applies to ${peers.map(describePeer).join("; ")}.`,
    text: [
      "If the dead-letter topic is replicated, the dead letters count as redriven there.",
      activePeer && ` Redrive on ${activePeer} instead, unless this installation replicates ${topic} to it.`,
    ],
  });
}

/**
 * The action itself reports a refusal, so that one row of a bulk action does not hold up the others.
 * @type {<P extends Api.Path<"GET">>(path: P) => Promise<Partial<Api.Response<P>>>}
 */
export async function readUnlessRefused(path) {
  try {
    return await api.get(path);
  } catch (error) {
    if (!(error instanceof api.ApiError) || error.isTransient) throw error;
    return {};
  }
}
