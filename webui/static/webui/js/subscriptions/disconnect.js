/** Disconnect a consumer, from its row or from the problem that names it. */

import { actionDialog, api, banner, button, format, h, toast } from "../kit/index.js";

/** @typedef {{topic: string, subscription: string, consumer: string, registeredAtMs?: number, clientId?: ?string}} Target */

/** @param {Target} target @param {Parameters<typeof button>[1]} [options] */
export function disconnectButton(target, options) {
  return button("Disconnect…", {
    permission: "consume",
    scope: target.topic,
    needs: "disconnect",
    onclick: () => openDisconnect(target).catch((error) => toast(error.message, "danger")),
    ...options,
  });
}

/** A problem does not say when the consumer has joined. @param {Target} target */
async function findSession({ topic, subscription, consumer, clientId }) {
  const { consumers } = await api.get(api.subscriptionPath(topic, subscription));
  const [session, namesake] = consumers.filter(
    (row) => row.consumerName === consumer && (!clientId || row.clientId === clientId),
  );
  if (namesake) throw new Error(`Several consumers are named ${consumer}. Choose one in the subscription.`);
  if (!session) throw new Error(`${consumer} has already left.`);
  return session;
}

/** @param {Api.DisconnectPreview} preview */
function describeEffect({ unackedMessages, otherConsumers, warnings }) {
  const moved =
    unackedMessages === null
      ? "Its keys and unacknowledged messages"
      : format.count(unackedMessages, "unacknowledged message");
  return [
    otherConsumers > 0 &&
      h("b", {}, `${moved} will go to ${format.count(otherConsumers, "other consumer")} at once.`),
    warnings.map((text) => banner({ tone: "warning", title: text })),
  ];
}

/** The request names the session that was shown, so that it cannot end a later one. @param {Target} target */
async function openDisconnect(target) {
  const { topic, subscription, consumer } = target;
  const session = target.registeredAtMs === undefined ? await findSession(target) : target;
  const registeredAtMs = Number(session.registeredAtMs);
  const clientId = session.clientId ?? undefined;
  /** @param {boolean} [preview] @returns {Api.Request} */
  const request = (preview) => ({
    method: "POST",
    path: api.subscriptionPath(topic, subscription, "disconnect"),
    query: { consumer, registeredAtMs, clientId, preview },
  });

  actionDialog({
    title: "Disconnect consumer",
    submitLabel: "Disconnect",
    description: `The application of ${consumer} may still finish its message, and will reconnect. Its late acknowledgements do not count, so that message may be processed twice.`,
    permission: "consume",
    scope: topic,
    danger: true,
    preview: async () => describeEffect(await api.send(request(true))),
    request: () => request(),
    cli: () => [
      ...["subscriptions", "disconnect", topic, "--subscription", subscription],
      ...["--consumer", consumer, "--registered-at-ms", registeredAtMs],
      ...(clientId ? ["--client-id", clientId] : []),
    ],
    successMessage: `Disconnected ${consumer}.`,
  });
}
