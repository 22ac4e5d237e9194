/** Read where dead letters say that they have failed. */

import { config, supports } from "../kit/index.js";

// Any producer can set the properties of a dead letter, so accept only a well-formed topic name.
const TOPIC_NAME = /^topic:\/(\/(?!\.\.?(\/|$))[^/]{1,255}){3}$/;

/**
 * Return the topic and the subscription on which a message says that it failed, or null.
 *
 * A topic of another namespace is `foreign`, and the user must enter it as the target. Otherwise a producer
 * could publish there with the user's rights.
 * @param {Api.BrowsedMessage} message
 */
export function statedOrigin({ properties }) {
  if (!supports("redrive")) return null;
  const pulsarName = properties.REAL_TOPIC?.replace(/^persistent:/, "topic:").replace(/-partition-\d+$/, "");
  const name = properties["original-topic"] ?? pulsarName ?? "";
  if (!TOPIC_NAME.test(name)) return null;
  const target = name.slice("topic://".length);
  if (!target.startsWith(`${config.pageNamespace}/`))
    return { target: "", subscription: "", foreign: target };
  // Of Pulsar's clients, only Java's names the subscription.
  const source = config.topic ?? "";
  const isDefault = source.startsWith(`${target}-`) && source.endsWith("-DLQ");
  const implied = isDefault ? source.slice(target.length + 1, -"-DLQ".length) : "";
  return {
    target,
    subscription: properties["original-subscription"] ?? properties.REAL_SUBSCRIPTION ?? implied,
  };
}

/**
 * Group dead letters by the topic and the subscription on which they failed.
 * Return null if there is one origin, or if the user must enter the origin of any of them.
 * @param {Api.BrowsedMessage[]} letters
 */
export function groupByOrigin(letters) {
  if (!letters.every((letter) => statedOrigin(letter)?.subscription)) return null;

  const groups = [...Map.groupBy(letters, (letter) => JSON.stringify(statedOrigin(letter))).values()];
  return groups.length > 1 ? groups.map((members) => ({ origin: statedOrigin(members[0]), members })) : null;
}
