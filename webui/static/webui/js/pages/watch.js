/** The Topology watch: the frames of one topic's WebSocket watch, as a client receives them. */

import { resolveScope } from "../admin/scopes.js";
import { snippetBlocks, watchCommand, watchScript } from "../develop/snippets.js";
import { createField } from "../kit/fields.js";
import {
  api,
  button,
  byId,
  codeBlock,
  config,
  debounce,
  download,
  emptyState,
  facts,
  format,
  h,
  live,
  params,
  pill,
  render,
  segmented,
  topicUrl,
} from "../kit/index.js";
import { watchTopic } from "../topic/watch.js";

const MAX_FRAMES = 50;
const MAX_SUGGESTIONS = 20;
const MAX_NAMED_SEGMENTS = 6;
const TONES = { snapshot: "accent", delta: "success", error: "danger", topic_deleted: "danger" };

const form = /** @type {HTMLFormElement} */ (byId("choose-topic"));
const field = createField({
  name: "topic",
  label: "Topic",
  required: true,
  value: params.get("topic"),
  placeholder: "tenant/namespace/topic",
  suggestions: [],
  resolve: resolveScope,
  parse: parseTopic,
  help: "The server sends a snapshot of the layout, and then a delta for each change.",
  oninput: debounce(suggest),
});
const opened = new WeakSet();
let logs, state, stopWatching;
let lastId = 0;

function parseTopic(text) {
  const name = text.trim().replace(/^topic:\/\//, "");
  const fullName = name.includes("/") ? name : `${config.namespace ?? "public/default"}/${name}`;
  if (!/^[^/]+\/[^/]+\/[^/]+$/.test(fullName)) throw new Error("Expected tenant/namespace/topic.");
  return fullName;
}

async function suggest() {
  const input = form.topic;
  const query = {
    namespace: config.namespace,
    search: input.value.split("/").at(-1),
    limit: MAX_SUGGESTIONS,
  };
  // The field also works without suggestions.
  const { topics } = await api.get("scalable-topics", query).catch(() => ({ topics: [] }));
  const names = topics.map(({ namespace, name }) => `${namespace}/${name}`);
  render(
    input.list,
    names.map((value) => h("option", { value })),
  );
  return names;
}

const changesLayout = (frame) => Boolean(frame.segments?.length || frame.removed?.length);

function summarize(frame) {
  if (frame.type === "snapshot")
    return `Epoch ${frame.epoch}: ${format.count(frame.segments.length, "segment")}`;
  if (frame.type !== "delta") return frame.reason;
  if (!changesLayout(frame)) return "Status update, same layout";
  const withState = (wanted) =>
    frame.segments.filter((segment) => segment.state === wanted).map((segment) => segment.segmentId);
  const changes = Object.entries({
    sealed: withState("SEALED"),
    active: withState("ACTIVE"),
    removed: frame.removed,
  })
    .filter(([, ids]) => ids.length > 0)
    .map(
      ([change, ids]) =>
        `${ids.length > MAX_NAMED_SEGMENTS ? format.count(ids.length, "segment") : `#${ids.join(", #")}`} ${change}`,
    );
  return `Epoch ${frame.epoch}: ${changes.join("; ")}`;
}

function frameRow({ id, receivedAtMs, frame }) {
  // A snapshot can be large, so its JSON is built only on request.
  const json = () => opened.has(frame) && codeBlock(JSON.stringify(frame, null, 2), "frame");
  function ontoggle({ currentTarget }) {
    opened.add(frame);
    render(currentTarget.lastElementChild, json());
  }
  return h(
    "details",
    { key: id, class: "frame", ontoggle },
    h(
      "summary",
      {},
      h("time", { title: format.dateTime(receivedAtMs) }, format.time(receivedAtMs)),
      pill(frame.type, TONES[frame.type]),
      " ",
      summarize(frame),
    ),
    h("div", { class: "output" }, json()),
  );
}

function show() {
  const kind = params.get("frames") === "all" ? "all" : "layout";
  const entries = logs[kind];
  const save = () =>
    download(
      "frames.jsonl",
      entries
        .toReversed()
        .map(({ frame }) => `${JSON.stringify(frame)}\n`)
        .join(""),
      "application/jsonl",
    );
  render(
    byId("frame-tools"),
    segmented({
      label: "Frames",
      options: { layout: "Layout changes", all: "All frames" },
      value: kind,
      onchange: (frames) => params.set({ frames }),
    }),
    button("", { icon: "download", "aria-label": "Download frames", onclick: save }),
  );
  render(
    byId("frames"),
    entries.length > 0
      ? entries.map(frameRow)
      : emptyState({ icon: "radio", title: "No frames yet", text: "Enter a topic and select Watch." }),
  );
  byId("layout-card").hidden = !state;
  render(
    byId("layout"),
    state && [
      facts({
        "Layout version (epoch)": state.epoch,
        Revision: state.revision,
        "Active segments": state.active.length,
        "Sealed segments": state.segments.size - state.active.length,
      }),
      button("Open the segment graph", { icon: "git-fork", href: topicUrl(params.get("topic")) }),
    ],
  );
}

function reset(name) {
  stopWatching?.();
  [logs, state] = [{ layout: [], all: [] }, null];
  render(byId("snippets"), snippetBlocks({ JavaScript: watchScript(name), CLI: watchCommand(name) }));
  show();
}

function watch(name) {
  params.set({ topic: name });
  field.setError("");
  reset(name);
  let lastReason;
  stopWatching = watchTopic(name, {
    onFrame(frame) {
      const entry = { id: ++lastId, receivedAtMs: Date.now(), frame };
      // Separate logs keep frequent status updates from pushing out the layout changes.
      for (const kind of changesLayout(frame) ? ["layout", "all"] : ["all"])
        logs[kind] = [entry, ...logs[kind]].slice(0, MAX_FRAMES);
    },
    onState: (latest) => (state = latest),
    onStatus(status, reason) {
      live.report(form, status);
      if (status === "gone") state = null;
      // Frames keep arriving, and must not clear an error about what the user has typed since.
      if (reason !== lastReason) field.setError(reason ?? "");
      lastReason = reason;
      show();
    },
  });
}

form.append(field.element, button("Watch", { type: "submit", icon: "radio", variant: "primary" }));
form.addEventListener("submit", async (event) => {
  event.preventDefault();
  await field.lookUp();
  try {
    watch(field.value());
  } catch (error) {
    field.setError(error.message);
  }
});
reset("public/default/orders");
params.subscribe(["frames"], show);
if (params.get("topic")) form.requestSubmit();
const [firstTopic] = await suggest();
if (firstTopic && !form.topic.value) {
  form.topic.value = firstTopic;
  form.requestSubmit();
}
