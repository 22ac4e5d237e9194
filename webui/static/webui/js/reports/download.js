/** Save the data of a report's topics. */

import { api, button, config, download, menu, toast } from "../kit/index.js";

/** @type {(keyof Api.TopicReport)[]} */
const COLUMNS = [
  "messages",
  "minutes",
  "peakRate",
  "peakLoad",
  "skew",
  "overloadedMinutes",
  "fewestSegments",
  "mostSegments",
  "complete",
  "unjudgedMinutes",
  "bytesIn",
  "bytesOut",
];
const FORMATS = {
  csv: {
    label: "Totals per topic (CSV)",
    type: "text/csv",
    head: `\ufefftopic,${COLUMNS}\r\n`,
    line: (row) => `"${row.topic.replaceAll('"', '""')}",${COLUMNS.map((name) => row[name])}\r\n`,
  },
  jsonl: {
    label: "All data (JSON Lines)",
    type: "application/jsonl",
    head: "",
    line: (row) => `${JSON.stringify(row)}\n`,
  },
};

async function save(day, extension) {
  const { type, head, line } = FORMATS[extension];
  const parts = [head];
  for (let offset = 0; offset !== null; ) {
    const page = await api.get(api.path("scalable-reports", day, "topics"), {
      namespace: config.namespace,
      offset,
    });
    parts.push(new Blob(page.topics.map(line)));
    offset = page.nextOffset;
  }
  download(`load-report-${day}.${extension}`, new Blob(parts), type);
}

export const downloadMenu = (day) =>
  menu(
    "Download",
    Object.entries(FORMATS).map(([extension, { label }]) =>
      button(label, {
        icon: "download",
        onclick: () => save(day, extension).catch((error) => toast(error.message, "danger")),
      }),
    ),
  );
