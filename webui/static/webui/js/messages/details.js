/** The dialog that shows one message. The `message` parameter holds its position, as "segment:offset", or its masked id. */

import {
  api,
  banner,
  button,
  can,
  codeBlock,
  copyText,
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
} from "../kit/index.js";
import { topic } from "../topic/store.js";
import { fieldColumn, parseValue, pinButton, propertyColumn, REASON_PROPERTY } from "./columns.js";
import { describeHandled, handledPill } from "./handling.js";
import { indentedParts, isJson } from "./json_text.js";
import { describeMasked } from "./masked.js";
import { nextBanner, selectNext } from "./next.js";
import { openResend } from "./produce.js";
import { findOrigin, openSelectedRedrive, statedOrigin } from "./redrive.js";
import { readMessage, whenAdmitted } from "./requests.js";
import { hexDump, isBinary, messageId, textPreview, valueBytes, visible } from "./values.js";

const MAX_SHOWN_BYTES = 64_000;
const MAX_DECODED_CHARACTERS = 1_000_000;
const MAX_SHOWN_PROPERTIES = 200;
const MAX_PROPERTY_CHARACTERS = 2000;
const MAX_PINNABLE_FIELDS = 1000;
const MAX_EDITED_BYTES = 1_000_000;
const MAX_DATE_MS = 8.64e15;
const MASKED_ID = /^[a-z2-7]{52}$/;

const shorten = (id) => (MASKED_ID.test(id) ? `${id.slice(0, 8)}…` : id);

let shownDialog = null;

/**
 * A link that opens the dialog of the message at "segment:offset".
 * @param {string} message
 */
export function messageLink(message) {
  function onclick(event) {
    if (event.ctrlKey || event.metaKey) return;
    event.preventDefault();
    params.set({ message });
  }
  return h("a", { href: topic.url("messages", { message }), onclick }, shorten(message));
}

/** The reverse of `messageId`. */
function parsePosition(position) {
  const [, segment, offset, pulsarId] = position.match(/^(\d+):(?:(\d+)|(\d+:\d+:\d+))$/) ?? [];
  return segment ? { segmentId: Number(segment), offset: Number(offset ?? -1), pulsarId } : null;
}

/** Open or close the dialog. `onSent` is called after the user has resent or redriven the message. */
export async function showSelectedMessage(onSent) {
  shownDialog?.close();
  const position = params.get("message", "");
  if (MASKED_ID.test(position)) return showMasked(position);

  const id = parsePosition(position);
  const subscription = params.get("nextOf");
  if (!id) {
    if (subscription) selectNext(subscription);
    return;
  }

  const content = h("div", { class: "stack" }, loadingState());
  const place = id.pulsarId ? `message ${id.pulsarId}` : `offset ${id.offset}`;
  const dialog = openMessageDialog(`Segment ${id.segmentId}, ${place}`, content);

  const showSubscription = () => location.assign(topic.url("subscriptions", { subscription }));
  const notes =
    subscription && can("read") ? [await nextBanner(subscription, id, messageLink, showSubscription)] : [];
  const details = await readMessage(topic.name, id, MAX_SHOWN_BYTES).then(
    (message) => [describe(message), actions(message, dialog, onSent)],
    (error) => [errorState(error)],
  );
  content.replaceChildren(...notes, ...details);
}

function openMessageDialog(title, content) {
  const dialog = openDialog({ title, content, wide: true });
  shownDialog = dialog;
  // The browser's Back button may already have selected another message.
  dialog.addEventListener(
    "close",
    () => dialog === shownDialog && params.set({ message: null, nextOf: null }),
  );
  return dialog;
}

/** A colleague with the read permission who opens the link gets the whole message. @param {string} id */
async function showMasked(id) {
  const content = h("div", { class: "stack" }, loadingState());
  const dialog = openMessageDialog(`Message ${shorten(id)}`, content);
  try {
    const { messages, position } = await whenAdmitted(() => api.get(topic.path("maskedMessages"), { id }));
    if (position && dialog.open) params.set({ message: messageId(position) });
    else if (messages.length > 0) content.replaceChildren(...maskedDetails(messages[0]));
    else content.replaceChildren(banner({ tone: "warning", text: "This message is no longer stored." }));
  } catch (error) {
    content.replaceChildren(errorState(error));
  }
}

/** @param {Api.MaskedMessage} message */
function maskedDetails(message) {
  const link = topic.url("messages", { message: message.id });
  const linkText = h("span", { class: "muted small truncate grow", translate: "no" }, link);
  const disabledReason = `Requires the read permission on ${topic.name}.`;
  return [
    banner({
      text: "Only the visible fields are shown. Select a name to show it as a column. The link shows the whole message to a colleague with the read permission.",
    }),
    h(
      "div",
      { class: "stack" },
      describeMasked(message, { value: pinnableJson(message.value), nameProperty: propertyName }),
    ),
    h(
      "div",
      { class: "row form-buttons" },
      linkText,
      button("Copy link", { icon: "link", onclick: () => copyText(link, linkText) }),
      button("Trace key", { icon: "route", disabledReason }),
      button("Edit and resend", { icon: "pencil", disabledReason }),
    ),
  ];
}

/** @param {Api.BrowsedMessage} message */
const readWhole = (message) =>
  message.truncated ? readMessage(topic.name, message, message.sizeBytes) : message;

/** @param {Api.BrowsedMessage} message */
function actions(message, dialog, onSent) {
  const isLetter = findOrigin([message]) !== null;
  const permission = isLetter ? "consume" : "produce";
  async function edit() {
    try {
      const whole = await readWhole(message);
      if (!dialog.open) return;
      dialog.close();
      openResend(whole, onSent);
    } catch (error) {
      toast(error.message, "danger");
    }
  }
  function redrive() {
    dialog.close();
    openSelectedRedrive([message], onSent);
  }
  const disabledReason = message.encrypted
    ? "An encrypted message cannot be edited."
    : Math.max(message.sizeBytes, message.decoded?.length ?? 0) > MAX_EDITED_BYTES &&
      "Use the CLI to edit such a large value.";

  const link = topic.url("messages", { message: messageId(message), nextOf: params.get("nextOf") });
  const linkText = h("span", { class: "muted small truncate grow", translate: "no" }, link);
  return h(
    "div",
    { class: "row form-buttons" },
    linkText,
    button("Copy link", { icon: "link", onclick: () => copyText(link, linkText) }),
    message.key &&
      button("Trace key", {
        icon: "route",
        needs: "trace",
        href: topic.url("messages", { view: "trace", key: message.key }),
      }),
    button("Edit and resend", {
      icon: "pencil",
      permission,
      needs: "resend",
      disabledReason: describeHandled(message) ?? disabledReason,
      onclick: edit,
    }),
    isLetter &&
      button("Redrive this message", {
        icon: "rotate-ccw",
        permission,
        disabledReason: describeHandled(message),
        onclick: redrive,
      }),
  );
}

/** @param {Api.BrowsedMessage} message */
async function downloadValue(message) {
  try {
    const whole = await readWhole(message);
    download(
      `${topic.shortName}-${messageId(message).replaceAll(":", "-")}.bin`,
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

// The reason always has a column.
const propertyName = (name) =>
  name === REASON_PROPERTY ? clipped(name) : pinButton(propertyColumn(name), clipped(name));

/** Return indented JSON in which each name pins its field, or null if the text is not JSON. */
function pinnableJson(json) {
  if (!isJson(json)) return null;

  const content = [];
  let plain = "";
  for (const { text, path } of indentedParts(json)) {
    if (path && content.length < MAX_PINNABLE_FIELDS) {
      content.push([visible(plain), pinButton(fieldColumn(path()), visible(text))]);
      plain = "";
    } else {
      plain += text;
    }
  }
  return [content, visible(plain)];
}

/** @param {Api.BrowsedMessage} message */
function describe(message) {
  const properties = Object.entries(message.properties);
  return h(
    "div",
    { class: "stack" },
    deadLetterBanner(message),
    message.encrypted &&
      banner({
        text: "The producer encrypted this value. Only a Pulsar client with the private key can read it.",
      }),
    message.properties[REASON_PROPERTY] &&
      banner({ tone: "danger", title: "Why it failed", text: clipped(message.properties[REASON_PROPERTY]) }),
    facts({
      Key: message.key ? clipped(message.key) : textPreview(message.key, "no key"),
      Size: format.bytes(message.sizeBytes),
      ...(!message.pulsarId && { Stored: dateTime(message.storedAtMs) }),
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
            .map(([name, value]) => [
              h("dt", { translate: "no" }, propertyName(name)),
              h("dd", { translate: "no" }, clipped(value)),
            ]),
        ),
      ),
    ],
    message.sizeBytes > 0 && valueViewer(message),
  );
}

/** @param {Api.BrowsedMessage} message */
function deadLetterBanner(message) {
  const { target, subscription, foreign } = statedOrigin(message) ?? {};
  if (foreign) {
    const text = [
      "This message claims to be a dead letter of ",
      textPreview(foreign),
      ", in another namespace.",
    ];
    return banner({ tone: "warning", text });
  }
  if (!target) return null;
  return banner({
    tone: "warning",
    text: [
      `This is a dead letter of ${subscription ? "subscription" : "topic"} `,
      textPreview(subscription || target),
      ".",
    ],
    actions: handledPill(message),
  });
}

/**
 * Return the whole value, without the indentation and the escapes of its display.
 * @param {Api.BrowsedMessage} message
 */
async function textToCopy(message, view) {
  const whole = await readWhole(message);
  if (view === "Hex") return hexDump(valueBytes(whole));
  const text = view === "Decoded" ? whole.decoded : (whole.valueBase64 ?? whole.value);
  if (text === null) throw new Error(whole.decodingProblem);
  return text;
}

/** @param {Api.BrowsedMessage} message */
function valueViewer(message) {
  const decoded = message.decoded?.slice(0, MAX_DECODED_CHARACTERS) ?? null;
  const isText = !isBinary(message);
  const Hex = () => hexDump(valueBytes(message));
  const views = {
    ...(decoded !== null && { Decoded: () => pinnableJson(decoded) ?? visible(decoded) }),
    ...(isText && isJson(message.value) && { JSON: () => pinnableJson(message.value) }),
    ...(isText ? { Text: () => visible(message.value), Hex } : { Hex, Base64: () => message.valueBase64 }),
  };
  const names = Object.keys(views);

  const output = scrollable("Value");
  const show = (name) =>
    render(
      output,
      codeBlock(() => textToCopy(message, name), "value", views[name]()),
    );
  show(names[0]);
  return [
    h(
      "div",
      { class: "row" },
      h("h3", {}, "Value"),
      h(
        "span",
        { class: "muted small grow value-hint" },
        parseValue(message).tree && "Select a name to show it as a column",
      ),
      segmented({
        label: "Display as",
        options: Object.fromEntries(names.map((name) => [name, name])),
        value: names[0],
        onchange: show,
      }),
      button("Download", { icon: "download", onclick: () => downloadValue(message) }),
    ),
    message.decodingProblem && banner({ tone: "warning", text: message.decodingProblem }),
    decoded !== message.decoded &&
      banner({ text: "Showing the start of the decoded value. A CSV download has all of it." }),
    message.truncated &&
      banner({
        text: `Showing the first ${format.bytes(MAX_SHOWN_BYTES)} of ${format.bytes(message.sizeBytes)}. Download the value to see all of it.`,
      }),
    output,
    isText &&
      visible(message.value) !== message.value &&
      h("p", { class: "muted small" }, "Invisible characters are shown as \\u escapes."),
  ];
}
