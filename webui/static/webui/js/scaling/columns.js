/** Table columns that the lists of decisions and operations share. */

import { resourceName, topicUrl } from "../kit/index.js";

/** Return "tenant/namespace/topic" for a decision or an operation. */
export const topicName = (row) => row.topic.replace("topic://", "");

/** A column that links to a tab of each row's topic. */
export function topicColumn(tab) {
  return {
    label: "Topic",
    fullText: topicName,
    cell: (row) => resourceName(row.topic, topicUrl(row.topic, tab)),
  };
}
