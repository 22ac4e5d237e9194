/** Table columns that the lists of decisions and operations share. */

import { h, topicUrl } from "../kit/index.js";

/** Return "tenant/namespace/topic" for a decision or an operation. */
export const topicName = (row) => row.topic.replace("topic://", "");

/** A column that links to a tab of each row's topic. */
export function topicColumn(tab) {
  function cell(row) {
    const [tenant, namespace, name] = topicName(row).split("/");
    return [
      h("a", { href: topicUrl(row.topic, tab) }, name),
      h("p", { class: "muted small truncate" }, `${tenant}/${namespace}`),
    ];
  }
  return { label: "Topic", fullText: topicName, cell };
}
