/** The dialog that shows one message. The `message` parameter holds its position, as "segment:offset". */

import {
  api,
  banner,
  button,
  codeBlock,
  download,
  errorState,
  facts,
  format,
  h,
  loadingState,
  openDialog,
  params,
  render,
  segmented,
  toast,
  topicUrl,
} from "../kit/index.js";
import { topic } from "../topic/store.js";
import { indentJson } from "./json_text.js";
import { hexDump, isBinary, textPreview, valueBytes, visible } from "./values.js";

const MAX_SHOWN_BYTES = 64_000;
const MAX_SHOWN_PROPERTIES = 200;
const MAX_PROPERTY_CHARACTERS = 2000;
const MAX_DATE_MS = 8.64e15;

export const messageId = ({ segmentId, offset }) => `${segmentId}:${offset}`;

export async function openSelectedMessage() {
  const [, segmentId, offset] =
    params
      .get("message", "")
      .match(/^(\d+):(\d+)$/)
      ?.map(Number) ?? [];
  if (segmentId === undefined) return;
  const content = h("div", { class: "stack" }, loadingState());
  const dialog = openDialog({ title: `Segment ${segmentId}, offset ${offset}`, content, wide: true });
  dialog.addEventListener("close", () => params.set({ message: null }));
  const details = await readMessage({ segmentId, offset }, MAX_SHOWN_BYTES).then(describe, errorState);
  content.replaceChildren(details);
}

async function readMessage({ segmentId, offset }, maxValueBytes) {
  const {
    messages: [message],
  } = await api.get(topic.path("messages"), { segmentId, offset, maxValueBytes, count: 1, decode: true });
  if (message?.offset !== offset)
    throw new api.ApiError(404, {
      reason: "This message does not exist.",
      hint: "Its retention may have ended.",
    });
  return message;
}

async function downloadValue(message) {
  try {
    const whole = message.truncated ? await readMessage(message, message.sizeBytes) : message;
    download(
      `${topic.shortName}-${message.segmentId}-${message.offset}.bin`,
      valueBytes(whole),
      "application/octet-stream",
    );
  } catch (error) {
    toast(error.message, "danger");
  }
}

// Producers can set times that no Date can represent.
const dateTime = (timeMs) => (Math.abs(timeMs) <= MAX_DATE_MS ? format.dateTime(timeMs) : `${timeMs} ms`);
const scrollable = (label, content) =>
  h("div", { class: "message-content", tabindex: 0, role: "group", "aria-label": label }, content);
const clipped = (text) =>
  h(
    "bdi",
    { class: "mono" },
    visible(text.slice(0, MAX_PROPERTY_CHARACTERS)),
    text.length > MAX_PROPERTY_CHARACTERS && "…",
  );

function describe(message) {
  const properties = Object.entries(message.properties);
  return h(
    "div",
    { class: "stack" },
    deadLetterBanner(message.properties),
    message.encrypted &&
      banner({
        text: "The producer encrypted this value. Only a Pulsar client with the private key can read it.",
      }),
    facts({
      Key: message.key ? clipped(message.key) : textPreview(message.key, "no key"),
      Size: format.bytes(message.sizeBytes),
      Stored: dateTime(message.storedAtMs),
      Published: dateTime(message.publishedAtMs),
      ...(message.producerName && { Producer: clipped(message.producerName) }),
      ...(message.schemaVersion !== null && { "Schema version": String(message.schemaVersion) }),
      ...(message.eventTimeMs && { "Event time": dateTime(message.eventTimeMs) }),
      ...(message.deliverAtMs && { "Delayed until": dateTime(message.deliverAtMs) }),
      ...(message.sizeBytes === 0 && { Value: textPreview(message.value) }),
    }),
    properties.length > 0 && [
      h(
        "h3",
        {},
        "Properties",
        properties.length > MAX_SHOWN_PROPERTIES &&
          ` (first ${MAX_SHOWN_PROPERTIES} of ${properties.length})`,
      ),
      scrollable(
        "Properties",
        h(
          "dl",
          { class: "facts" },
          properties
            .slice(0, MAX_SHOWN_PROPERTIES)
            .map(([name, value]) => [h("dt", {}, clipped(name)), h("dd", {}, clipped(value))]),
        ),
      ),
    ],
    message.sizeBytes > 0 && valueViewer(message),
  );
}

function deadLetterBanner({ "original-topic": origin = "", "original-subscription": subscription }) {
  // Any producer can set these properties, so accept only a well-formed topic name.
  if (!subscription || !/^topic:\/(\/(?!\.\.?(\/|$))[^/]{1,255}){3}$/.test(origin)) return null;
  const href = topicUrl(origin, "messages", { action: "redrive", subscription, deadLetterTopic: topic.name });
  return banner({
    tone: "warning",
    text: ["This is a dead letter of subscription ", textPreview(subscription), "."],
    actions: button("Redrive…", { href }),
  });
}

function valueViewer(message) {
  const Hex = hexDump(valueBytes(message));
  const raw = isBinary(message)
    ? { Hex, Base64: message.valueBase64 }
    : { JSON: indentJson(message.value), Text: message.value, Hex };
  const views = { Decoded: message.decoded && (indentJson(message.decoded) ?? message.decoded), ...raw };
  const names = Object.keys(views).filter((name) => views[name] !== null);
  const output = scrollable("Value");
  const show = (name) => render(output, codeBlock(visible(views[name]), "value"));
  show(names[0]);
  return [
    h(
      "div",
      { class: "row" },
      h("h3", { class: "grow" }, "Value"),
      segmented({
        label: "Display as",
        options: Object.fromEntries(names.map((name) => [name, name])),
        value: names[0],
        onchange: show,
      }),
      button("Download", { icon: "download", onclick: () => downloadValue(message) }),
    ),
    message.decodingProblem && banner({ tone: "warning", text: message.decodingProblem }),
    message.truncated &&
      banner({
        text: `Showing the first ${format.bytes(MAX_SHOWN_BYTES)} of ${format.bytes(message.sizeBytes)}. Download the value to see all of it.`,
      }),
    output,
    !isBinary(message) &&
      visible(message.value) !== message.value &&
      h("p", { class: "muted small" }, "Invisible characters are shown as \\u escapes."),
  ];
}
