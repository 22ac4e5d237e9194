/** The banners above a topic's overview: its problems, or a hint for a topic that nobody has used. */

import { problemBanner, uncertaintyBanner } from "../diagnosis/problems.js";
import { banner, button, config, format, h } from "../kit/index.js";
import { hotKeyNote } from "../messages/hot_keys.js";
import { topic } from "./store.js";

const MAX_BANNERS = 3;

/** `diagnosis` is undefined until it has loaded, and null if its request failed. */
export function topicBanners({ diagnosis, stats }) {
  const { services = [], own = [] } = Object.groupBy(diagnosis?.problems ?? [], ({ kind }) =>
    kind === "service" ? "services" : "own",
  );
  const hidden = diagnosis ? diagnosis.total - diagnosis.counts.service - MAX_BANNERS : 0;
  return [
    own.slice(0, MAX_BANNERS).map((problem) => problemBanner(problem, { note: note(problem) })),
    hidden > 0 && h("p", { class: "muted small" }, `The topic has ${format.count(hidden, "more problem")}.`),
    services.slice(0, 1).map((problem) => problemBanner(problem)),
    diagnosis !== undefined && uncertaintyBanner(diagnosis),
    own.length === 0 && stats?.storageSize === 0 && stats.producerCount === 0 && !config.attached && unused(),
  ];
}

const note = ({ kind, details }) => kind === "overload" && hotKeyNote(details.segmentId);

function unused() {
  return banner({
    title: "This topic has no messages.",
    text: "Send one from the browser, or connect a producer.",
    actions: [
      button("View code samples", { href: topic.url("connect") }),
      button("Send a test message", {
        variant: "primary",
        permission: "produce",
        href: topic.url("messages", { action: "produce" }),
      }),
    ],
  });
}
