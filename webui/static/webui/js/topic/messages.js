/** The Messages tab. */

import {
  banner,
  bindFilters,
  button,
  byId,
  can,
  emptyState,
  equivalents,
  format,
  h,
  localTable,
  menu,
  onAction,
  params,
  poll,
  render,
  segmented,
} from "../kit/index.js";
import { openSelectedMessage } from "../messages/details.js";
import { openDownload } from "../messages/download.js";
import { openSkipLost } from "../messages/lost.js";
import { openProduce } from "../messages/produce.js";
import { PAGE_SIZE, read, readTail, TAIL_SIZE } from "../messages/reader.js";
import {
  findOrigin,
  MAX_MESSAGES_PER_REQUEST,
  openRedrive,
  openSelectedRedrive,
} from "../messages/redrive.js";
import { Scan, scanProgress, scanWarnings } from "../messages/scan.js";
import { openSkipCorrupt } from "../messages/skip.js";
import { openUpload } from "../messages/upload.js";
import { messageId, textPreview, valuePreview } from "../messages/values.js";
import { topic } from "./store.js";

const MODES = { newest: "Newest first", oldest: "Oldest first", tail: "Live tail" };
const TAIL_INTERVAL_MS = 1000;
// A page stays still while the user reads it.
const BROWSE_INTERVAL_MS = 24 * 3_600_000;

const form = /** @type {HTMLFormElement} */ (byId("filters"));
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
const isSearch = () => ["key", "text", "field", "property"].some((name) => params.get(name));
const isDeadLetter = (message) => findOrigin([message]) !== null;
/** The selected dead letters, by id. */
const selected = new Map();
/** `page` is a `Scan`, or the result of `readTail`. */
let polling, page;
let earlierCursors = [];

const columns = [
  {
    label: "Segment:offset",
    cell: (message) => h("div", { class: "row nowrap" }, checkbox(message), messageLink(messageId(message))),
  },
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
  const input = /** @type {HTMLInputElement} */ (byId(name));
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
  const invalid = /** @type {?HTMLInputElement} */ (form.querySelector("input:invalid"));
  const isReversed = params.integer("from", 0) >= params.integer("to", Infinity);
  render(
    byId("filter-error"),
    invalid
      ? `${invalid.labels[0].textContent}: ${invalid.validity.patternMismatch ? invalid.title : invalid.validationMessage}`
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

function select(messages, isSelected) {
  for (const message of messages) {
    if (!isSelected) selected.delete(messageId(message));
    else if (selected.size < MAX_MESSAGES_PER_REQUEST) selected.set(messageId(message), message);
  }
  if (page) draw();
}

function checkbox(message) {
  return (
    isDeadLetter(message) &&
    h("input", {
      type: "checkbox",
      checked: selected.has(messageId(message)),
      "aria-label": `Select ${messageId(message)}`,
      onchange: (event) => select([message], event.target.checked),
    })
  );
}

function selectionBar() {
  const letters = page.messages.filter(isDeadLetter);
  if (letters.length === 0 && selected.size === 0) return null;
  const clear = () => select([...selected.values()], false);
  return [
    h("span", { class: "muted small" }, `${format.count(selected.size, "dead letter")} selected`),
    button("Redrive selected", {
      icon: "rotate-ccw",
      permission: "consume",
      disabledReason: selected.size === 0 && "Select dead letters first.",
      onclick: () => openSelectedRedrive([...selected.values()], clear),
    }),
    button("Select page", { variant: "quiet", onclick: () => select(letters, true) }),
    button("Clear selection", { variant: "quiet", onclick: clear }),
  ];
}

/** On a dead-letter topic, redrive from it. Its newest message tells, whatever the filters are. */
async function redriveAll() {
  const { messages } = await read({ order: "newest", count: 1 }).catch(() => ({ messages: [] }));
  openRedrive(findOrigin(messages), showNewest);
}

function empty() {
  if (mode() === "tail")
    return emptyState({ icon: "radio", title: "Waiting for messages", actions: produceButton() });
  if (page.hasMore) return emptyState({ icon: "search", title: "No match so far" });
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
    page.hasMore && page.isDone && button("Next", { key: "next", onclick: next }),
  ];
}

function show(result) {
  if (result === page) return;
  replacePage(result);
  if (page instanceof Scan) page.run();
  else draw();
}

function replacePage(next) {
  const previous = page;
  page = next;
  if (previous instanceof Scan) previous.stop();
}

function draw() {
  table.update(page.messages);
  render(byId("pager"), pager());
  render(byId("selection"), selectionBar());
  render(
    byId("scan-notice"),
    page instanceof Scan && (isSearch() || !page.isDone) && scanProgress(page),
    page.jumped &&
      banner({
        text: "Messages arrived faster than the tail can show them, so it skipped ahead. Filter by key or segment to see fewer.",
      }),
    scanWarnings(page),
  );
}

function loadPage(query) {
  const cursor = params.get("cursor");
  // A search can take long, so only the Refresh button repeats it.
  if (isSearch() && page?.firstCursor === cursor) return page;
  const onChange = (scan) => scan === page && draw();
  return new Scan({
    read: (next) => read({ ...query, ...next }),
    wanted: PAGE_SIZE,
    cursor,
    onChange,
  }).step();
}

function cliFilters({ key, text, field, property, segmentId, offset, sinceMs, untilMs }) {
  const isoTime = (timeMs) => (timeMs === null ? null : new Date(timeMs).toISOString());
  const options = {
    "--key": key,
    "--text": text,
    "--field": field,
    "--property": property,
    "--segment-id": segmentId,
    "--offset": offset,
    "--from": isoTime(sinceMs),
    "--to": isoTime(untilMs),
  };
  return Object.entries(options)
    .filter(([, value]) => value !== null)
    .flat();
}

function cli(filters) {
  const commands = isSearch()
    ? { newest: ["search"], oldest: ["search", "--oldest"] }
    : { newest: ["browse", "--newest"], oldest: ["browse"] };
  const [command, ...order] = commands[mode()] ?? ["tail"];
  return ["messages", command, topic.name, ...order, ...cliFilters(filters)];
}

function start() {
  const segmentId = params.integer("segment");
  const offset = segmentId === null ? null : params.integer("offset");
  const filters = {
    key: params.get("key"),
    text: params.get("text"),
    field: params.get("field"),
    property: params.get("property"),
    segmentId,
    offset,
    sinceMs: params.integer("from"),
    untilMs: params.integer("to"),
  };
  const query = { ...filters, order: mode() === "oldest" ? "oldest" : "newest", count: PAGE_SIZE };
  const isTail = mode() === "tail";
  Object.assign(form.elements.namedItem("offset"), {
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
    button("Download results", {
      icon: "download",
      onclick: () => openDownload(filters, cliFilters(filters)),
    }),
    button("Upload file", { icon: "upload", permission: "produce", onclick: () => openUpload(showNewest) }),
    menu("Repair", [
      button("Redrive dead letters", {
        permission: can("consume") ? "consume" : "produce",
        onclick: redriveAll,
      }),
      button("Skip a corrupt batch", { permission: "admin", onclick: () => openSkipCorrupt(restart) }),
      button("Skip lost batches", { permission: "admin", onclick: () => openSkipLost(topic.name, restart) }),
    ]),
  );
  polling?.stop();
  replacePage(null);
  polling = poll({
    element: byId("results"),
    load: () => (isTail ? readTail(filters, page) : loadPage(query)),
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
params.subscribe(["message"], () => openSelectedMessage(restart));
openSelectedMessage(restart);
onAction("produce", () => openProduce(showNewest));
onAction("upload", () => openUpload(showNewest));
onAction("redrive", () => (params.get("subscription") ? openRedrive(null, showNewest) : redriveAll()));
topic.gone.then(() => {
  polling.stop();
  replacePage(null);
});
