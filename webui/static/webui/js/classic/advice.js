/** The words for why a classic topic would gain from a migration, and for the clients in the way. */

import { banner, format, h, pill } from "../kit/index.js";

const REASONS = {
  hot_partition: "Hot partition",
  idle_consumers: "Idle consumers",
  idle_partitions: "Idle partitions",
};

/** Pulsar keeps the partitioned name of a migrated topic, even after that is deleted. */
const LEFTOVER = "Only the name is left";
const LOSS = "Messages lost";

const muted = (text) => h("span", { class: "muted" }, text);
const smallLine = (text) => h("p", { class: "muted small" }, text);

/** @param {Api.ClassicClients} group */
export const describeRole = ({ subscription, count }) =>
  subscription === null
    ? format.count(count, "producer")
    : `${format.count(count, "consumer")} of ${subscription}`;

/** @param {Api.ClassicClients} group */
function describeClients(group) {
  const { count, names, host, clientVersion } = group;
  const name = count === 1 && names[0] ? ` named ${names[0]}` : "";
  return `${describeRole(group)}${name} on ${host || "an unknown host"} (${clientVersion || "unknown library"})`;
}

/** @param {Api.ClassicTopicSummary} topic */
export function nameReasons({ reasons, partitionCount, loss }) {
  if (loss) return LOSS;
  return partitionCount === 0 ? LEFTOVER : (reasons ?? []).map(({ kind }) => REASONS[kind]).join(", ");
}

/** @param {Api.ClassicTopicSummary} topic */
export function reasonsCell({ reasons, partitionCount, loss }) {
  if (loss) return [pill(LOSS, "danger"), smallLine("It takes messages under a migrated topic's name.")];
  if (partitionCount === 0) return [pill(LEFTOVER, "warning"), smallLine("None of its partitions exists.")];
  if (reasons === null) return muted("Unknown");
  if (reasons.length === 0) return muted("No reason seen");
  return reasons.map(({ kind, measurement }) => [pill(REASONS[kind], "accent"), smallLine(measurement)]);
}

/** @param {Api.ClassicTopicSummary} topic */
export function blockersCell({ blockingClients, blockingClientCount }) {
  if (blockingClients === null) return muted("Unknown");
  if (blockingClients.length === 0) return muted("None");

  const [first] = blockingClients;
  const otherCount = blockingClientCount - first.count;
  return [
    first.hasV5Client === false ? pill("No V5 client", "danger") : pill("Classic clients", "warning"),
    smallLine(describeClients(first) + (otherCount > 0 ? ` and ${format.number(otherCount)} more` : "")),
  ];
}

/** @param {Api.ClassicTopicDetails} topic */
export function adviceBanners({ reasons, clients }) {
  const blockers = clients.filter((group) => group.blocksMigration);
  const byRemedy = Map.groupBy(blockers, (group) => group.remedy);

  const gains = (reasons ?? []).map(({ measurement, gain }) => banner({ title: measurement, text: gain }));
  const obstacles = [...byRemedy].map(([remedy, [first, ...others]]) =>
    banner({
      tone: first.hasV5Client === false ? "danger" : "warning",
      title: `A migration is blocked by ${describeClients(first)}${others.length > 0 ? " and others" : ""}.`,
      text: remedy,
    }),
  );
  return [gains, obstacles];
}
