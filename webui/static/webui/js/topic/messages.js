/** The Messages tab. */

import {
  banner,
  bindFilters,
  button,
  byId,
  emptyState,
  equivalents,
  format,
  h,
  localTable,
  onAction,
  params,
  poll,
  render,
  segmented,
} from "../kit/index.js";
import { messageId, openSelectedMessage } from "../messages/details.js";
import { openProduce } from "../messages/produce.js";
import { PAGE_SIZE, readPage, readTail, TAIL_SIZE } from "../messages/reader.js";
import { openRedrive } from "../messages/redrive.js";
import { openSkipCorrupt } from "../messages/skip.js";
import { openUpload } from "../messages/upload.js";
import { textPreview, valuePreview } from "../messages/values.js";
import { topic } from "./store.js";

const MODES = { newest: "Newest first", oldest: "Oldest first", tail: "Live tail" };
const TAIL_INTERVAL_MS = 1000;
// A page stays still while the user reads it.
const BROWSE_INTERVAL_MS = 24 * 3_600_000;

const form = byId("filters");
const filterNames = [...bindFilters(form), ...["from", "to"].map(bindTime)];
const noFilters = Object.fromEntries(filterNames.map((name) => [name, null]));
const mode = () => Object.keys(MODES).find((name) => name === params.get("mode")) ?? "newest";
const showNewest = () => params.set({ ...noFilters, cursor: null, mode: mode() === "tail" ? "tail" : null });
const produceButton = () =>
  button("Send a test message", {
    variant: "primary",
    permission: "produce",
    onclick: () => openProduce(showNewest),
  });
let polling, page;
let earlierCursors = [];

const columns = [
  { label: "Segment:offset", cell: (message) => messageLink(messageId(message)) },
  {
    label: "Stored",
    cell: (message) => h("span", { class: "nowrap muted" }, format.dateTime(message.storedAtMs)),
  },
  {
    label: "Key",
    cell: (message) => h("div", { class: "truncate message-key" }, textPreview(message.key, "no key")),
  },
  { label: "Value", cell: (message) => h("div", { class: "truncate message-value" }, valuePreview(message)) },
  { label: "Size", numeric: true, cell: (message) => format.bytes(message.sizeBytes) },
];
const table = localTable(byId("messages"), {
  label: "Messages",
  columns,
  key: messageId,
  empty,
  pageSize: TAIL_SIZE,
  paged: false,
  prefix: "table-",
});

/**
 * Show a parameter in the chosen zone. The URL holds milliseconds, so that a shared link works in any time zone.
 */
function bindTime(name) {
  const input = byId(name);
  function show() {
    if (input === document.activeElement) return;
    input.value = format.inputTime(params.integer(name, NaN));
  }
  show();
  params.subscribe([name], show);
  input.addEventListener(
    "change",
    () => input.validity.valid && params.set({ [name]: input.value && format.parseInputTime(input.value) }),
  );
  return name;
}

function showFilterError() {
  const invalid = form.querySelector("input:invalid");
  const isReversed = params.integer("from", 0) >= params.integer("to", Infinity);
  render(
    byId("filter-error"),
    invalid
      ? `${invalid.labels[0].textContent}: ${invalid.validationMessage}`
      : isReversed && "The start time must be before the end time.",
  );
}

function messageLink(message) {
  function onclick(event) {
    if (event.ctrlKey || event.metaKey) return;
    event.preventDefault();
    params.set({ message });
  }
  return h("a", { href: topic.url("messages", { message }), onclick }, message);
}

function empty() {
  if (mode() === "tail")
    return emptyState({ icon: "radio", title: "Waiting for messages", actions: produceButton() });
  if (page.hasMore)
    return emptyState({
      icon: "search",
      title: "No match so far",
      text: "Select Next to search further, or narrow the time range.",
    });
  if (params.get("cursor")) return emptyState({ title: "No more messages" });
  if (filterNames.some((name) => params.get(name))) {
    return emptyState({
      icon: "search",
      title: "No messages match these filters",
      actions: button("Clear filters", { onclick: () => params.set(noFilters) }),
    });
  }
  const actions = [produceButton(), button("Connect an application", { href: topic.url("connect") })];
  return emptyState({
    title: "No messages",
    text: "Nothing has been published yet, or the retention of all messages has ended.",
    actions,
  });
}

function pager() {
  const note = (text) => h("span", { class: "muted small grow" }, text);
  if (mode() === "tail")
    return note(`The tail keeps the newest ${TAIL_SIZE} messages. Pause live updates to hold it still.`);
  const cursor = params.get("cursor");
  function next() {
    earlierCursors.push(cursor);
    params.set({ cursor: page.cursor });
  }
  return [
    note(format.count(page.messages.length, "message")),
    cursor &&
      button(earlierCursors.length > 0 ? "Previous" : "First page", {
        onclick: () => params.set({ cursor: earlierCursors.pop() }),
      }),
    page.hasMore && button("Next", { key: "next", onclick: next }),
  ];
}

function show(result) {
  page = result;
  table.update(page.messages);
  render(byId("pager"), pager());
  render(
    byId("scan-notice"),
    page.jumped &&
      banner({
        text: "Messages arrived faster than the tail can show them, so it skipped ahead. Filter by key or segment to see fewer.",
      }),
    page.skipped &&
      banner({
        tone: "warning",
        text: "Some messages may be missing, because they are corrupt or were deleted during the scan.",
      }),
  );
}

function cli({ key, segmentId, offset, sinceMs, untilMs }) {
  const isoTime = (timeMs) => (timeMs === null ? null : new Date(timeMs).toISOString());
  const options = {
    "--key": key,
    "--segment-id": segmentId,
    "--offset": offset,
    "--from": isoTime(sinceMs),
    "--to": isoTime(untilMs),
  };
  return [
    "messages",
    mode() === "tail" ? "tail" : "browse",
    topic.name,
    ...(mode() === "newest" ? ["--newest"] : []),
    ...Object.entries(options)
      .filter(([, value]) => value !== null)
      .flat(),
  ];
}

function start() {
  const segmentId = params.integer("segment");
  const offset = segmentId === null ? null : params.integer("offset");
  const filters = {
    key: params.get("key"),
    segmentId,
    offset,
    sinceMs: params.integer("from"),
    untilMs: params.integer("to"),
  };
  const query = { ...filters, order: mode() === "oldest" ? "oldest" : "newest", count: PAGE_SIZE };
  const isTail = mode() === "tail";
  Object.assign(form.elements.offset, {
    disabled: segmentId === null,
    title: segmentId === null ? "Enter a segment first." : "",
  });
  showFilterError();
  render(byId("commands"), equivalents({ path: topic.path("messages"), query }, cli(filters)));
  render(
    byId("message-tools"),
    segmented({
      label: "Order",
      options: MODES,
      value: mode(),
      onchange: (value) => params.set({ mode: value }),
    }),
    button("Refresh", { icon: "refresh-cw", onclick: restart }),
    button("Upload file", { icon: "upload", permission: "produce", onclick: () => openUpload(showNewest) }),
    button("Redrive dead letters", {
      icon: "rotate-ccw",
      permission: "produce",
      onclick: () => openRedrive(showNewest),
    }),
    button("Skip a corrupt batch", { permission: "admin", onclick: () => openSkipCorrupt(restart) }),
  );
  polling?.stop();
  page = null;
  polling = poll({
    element: byId("results"),
    load: () => (isTail ? readTail(filters, page) : readPage({ ...query, cursor: params.get("cursor") })),
    show,
    dependsOn: ["cursor"],
    intervalMs: isTail ? TAIL_INTERVAL_MS : BROWSE_INTERVAL_MS,
  });
}

/** Return to the first page. A cursor is valid only with the filters that produced it. */
function restart() {
  polling.stop();
  earlierCursors = [];
  params.set({ cursor: null });
  start();
}

start();
form.addEventListener("input", showFilterError);
params.subscribe([...filterNames, "mode"], restart);
params.subscribe(["message"], openSelectedMessage);
openSelectedMessage();
onAction("produce", () => openProduce(showNewest));
onAction("upload", () => openUpload(showNewest));
onAction("redrive", () => openRedrive(showNewest));
topic.gone.then(() => polling.stop());
