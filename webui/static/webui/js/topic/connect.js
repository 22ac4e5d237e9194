/** The Connect tab. */

import { binaryUrl } from "../develop/pulsar_snippets.js";
import { connectSnippets, LANGUAGES, serverUrl, snippetBlocks } from "../develop/snippets.js";
import {
  api,
  button,
  byId,
  can,
  codeBlock,
  emptyState,
  h,
  localTable,
  pageUrl,
  params,
  poll,
  render,
  segmented,
  timestamp,
} from "../kit/index.js";
import { topic } from "./store.js";

function showSnippets() {
  const value = Object.keys(LANGUAGES).find((name) => name === params.get("language")) ?? "python";
  render(
    byId("languages"),
    segmented({
      label: "Language",
      options: LANGUAGES,
      value,
      onchange: (language) => params.set({ language }),
    }),
  );
  render(byId("snippets"), snippetBlocks(connectSnippets(topic.name)[value]));
}

showSnippets();
params.subscribe(["language"], showSnippets);
render(
  byId("connection"),
  codeBlock(serverUrl, "server URL"),
  binaryUrl && codeBlock(binaryUrl, "Pulsar service URL"),
  codeBlock(`topic://${topic.name}`, "topic name"),
  h(
    "p",
    { class: "muted" },
    "Your application needs a token whose role has the produce or consume permission on this topic.",
  ),
  can("superuser")
    ? button("Manage access", { icon: "key-round", href: pageUrl("access") })
    : h("p", {}, "Ask an administrator for a token."),
);

const element = byId("producers");
const table = localTable(element, {
  label: "Connected producers",
  /** @type {import("../kit/table.js").Column<Api.ConnectedProducer>[]} */
  columns: [
    { label: "Name", sort: "producerName", cell: (producer) => producer.producerName },
    {
      label: "Client",
      cell: ({ clientVersion, address }) =>
        address ? [h("div", {}, clientVersion), h("div", { class: "muted small" }, address)] : "SDK",
    },
    {
      label: "Connected",
      sort: "connectedAtMs",
      numeric: true,
      cell: (producer) => timestamp(producer.connectedAtMs),
    },
  ],
  key: (producer) => producer.producerName,
  sort: "producerName",
  pageSize: 10,
  empty: () =>
    emptyState({
      icon: "plug",
      title: "No connected producers",
      text: "SDK, CLI and Pulsar producers appear here while they run. REST requests do not.",
    }),
});
const { stop } = poll({
  element,
  load: () => api.get(topic.path("stats")),
  show: (stats) => table.update(stats.connectedProducers),
});
topic.gone.then(stop);
