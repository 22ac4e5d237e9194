/** The list on the Messages tab: its filters, columns and pages, and the selection of dead letters. */

import {
  banner,
  bindFilters,
  button,
  byId,
  can,
  config,
  emptyState,
  equivalents,
  format,
  h,
  icon,
  localTable,
  params,
  poll,
  render,
  segmented,
} from "../kit/index.js";
import { topic } from "../topic/store.js";
import { openColumnPicker } from "./column_picker.js";
import {
  columnName,
  isProperty,
  pinnedColumns,
  propertyColumn,
  REASON_PROPERTY,
  readCell,
  showCell,
  toggleColumn,
} from "./columns.js";
import { messageLink } from "./details.js";
import { openSelectedDiscard } from "./discard.js";
import { openDownload } from "./download.js";
import { handledPill } from "./handling.js";
import { isMasked, keyPreview, maskedNotice, maskedValuePreview } from "./masked.js";
import { statedOrigin } from "./origins.js";
import { openProduce } from "./produce.js";
import { FIELD_VALUE_BYTES, PAGE_SIZE, read, readTail, TAIL_SIZE } from "./reader.js";
import { hideReasons, recountReasons, showReasons } from "./reasons.js";
import { findOrigin, MAX_MESSAGES_PER_REQUEST, openReasonRedrive, openSelectedRedrive } from "./redrive.js";
import { Scan, scanProgress, scanWarnings } from "./scan.js";
import { repairButtons } from "./skip.js";
import { messageId, textPreview, valuePreview, visible } from "./values.js";

const MODES = { newest: "Newest first", oldest: "Oldest first", tail: "Live tail" };
const REASON_COLUMN = propertyColumn(REASON_PROPERTY);
const FOLDED_FILTERS = ["field", "property", "segment", "offset", "from", "to"];
const TAIL_INTERVAL_MS = 1000;
// A page stays still while the user reads it.
const BROWSE_INTERVAL_MS = 24 * 3_600_000;

/** Pulsar's messages have neither offsets nor storage times. */
const hasOffsets = () => !config.attached;
const filterForm = () => /** @type {HTMLFormElement} */ (byId("filters"));
/** @type {string[]} */
let filterNames = [];
const noFilters = () => Object.fromEntries(filterNames.map((name) => [name, null]));
const mode = () => Object.keys(MODES).find((name) => name === params.get("mode")) ?? "newest";
const produceButton = () =>
  button("Send a test message", {
    variant: "primary",
    permission: "produce",
    needs: "produce",
    onclick: () => openProduce(showNewest),
  });
const isSearch = () => ["key", "text", "field", "property", "reason"].some((name) => params.get(name));
/** @param {Api.BrowsedMessage} message */
const isDeadLetter = (message) => !isMasked() && findOrigin([message]) !== null;
const valueBytes = () => (pinnedColumns().every(isProperty) ? undefined : FIELD_VALUE_BYTES);
/** The selected dead letters, by id. */
const selected = new Map();
/** `page` is a `Scan`, or the result of `readTail`. */
let polling, page;
let earlierCursors = [];
/** The result of `valueBytes` when the list was started. */
let pageValueBytes;
/** Stays true once a page has shown a dead letter, so that no filter hides their reasons. */
let hasDeadLetters = false;
/** Whether the user has stopped the live tail to read it. */
let isTailHeld = false;
/**
 * The table reads this array whenever it draws.
 * @type {import("../kit/table.js").Column<Api.BrowsedMessage>[]}
 */
const columns = [];
let table;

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

function expandFilters(isExpanded) {
  byId("more-filters").hidden = !isExpanded;
  byId("toggle-filters").ariaExpanded = String(isExpanded);
}

/** A filter from a link must not narrow the list unseen. */
function revealUsedFilters() {
  const used = FOLDED_FILTERS.filter((name) => params.get(name));
  render(byId("filter-count"), used.length > 0 && used.length);
  if (used.length > 0) expandFilters(true);
}

function showFilterError() {
  const invalid = /** @type {?HTMLInputElement} */ (filterForm().querySelector("input:invalid"));
  const isReversed = params.integer("from", 0) >= params.integer("to", Infinity);
  render(
    byId("filter-error"),
    invalid
      ? `${invalid.labels[0].textContent}: ${invalid.validity.patternMismatch ? invalid.title : invalid.validationMessage}`
      : isReversed && "The start time must be before the end time.",
  );
}

function pinnedColumn(column) {
  const name = visible(columnName(column));
  const cells = page.messages.map((message) => readCell(message, column)).filter(({ text }) => text);
  const unpin = button("", {
    icon: "x",
    variant: "quiet",
    title: "Unpin",
    "aria-label": `Unpin ${name}`,
    onclick: () => toggleColumn(column),
  });
  const title = `${isProperty(column) ? "Property" : "Field"} ${name}`;
  return {
    label: h("span", { class: "pinned-heading" }, h("bdi", { class: "truncate", title }, name), unpin),
    numeric: cells.length > 0 && cells.every((cell) => cell.isNumber),
    cell: (message) => showCell(readCell(message, column)),
  };
}

const failedOn = (message) => statedOrigin(message)?.subscription;

/** @returns {import("../kit/table.js").Column<Api.BrowsedMessage>[]} */
function buildColumns() {
  const reason = {
    label: "Reason",
    cell: (message) => showCell(readCell(message, REASON_COLUMN), "message-reason"),
  };
  const origin = {
    label: "Failed on",
    priority: 1,
    cell: (message) => h("div", { class: "truncate message-key" }, visible(failedOn(message) || "–")),
  };
  const size = {
    label: "Size",
    numeric: true,
    priority: 2,
    cell: (message) => format.bytes(message.sizeBytes),
  };
  const preview = isMasked() ? maskedValuePreview : valuePreview;
  const isShared = new Set(page?.messages.map(failedOn).filter(Boolean)).size > 1;
  const added = [
    ...(hasDeadLetters ? [reason] : []),
    ...(isShared ? [origin] : []),
    ...pinnedColumns().map(pinnedColumn),
  ];
  // On a phone, the added columns take the place of the key and the value.
  const priority = added.length > 0 ? 1 : undefined;

  return [
    {
      label: isMasked() ? "Id" : `Segment:${hasOffsets() ? "offset" : "id"}`,
      cell: (message) =>
        h(
          "div",
          { class: "row nowrap" },
          checkbox(message),
          messageLink(messageId(message)),
          handledPill(message),
        ),
    },
    {
      label: hasOffsets() ? "Stored" : "Published",
      priority: added.length > 1 ? 2 : 1,
      cell: (message) => h("span", { class: "nowrap muted" }, format.dateTime(message.storedAtMs)),
    },
    {
      label: "Key",
      priority,
      cell: (message) => h("div", { class: "truncate message-key" }, keyPreview(message)),
    },
    ...added,
    {
      label: "Value",
      priority,
      cell: (message) => h("div", { class: "truncate message-value" }, preview(message)),
    },
    ...(isMasked() ? [] : [size]),
  ];
}

function changeColumns() {
  if (!polling) return; // The trace is shown.
  const hasFirstField = valueBytes() && !pageValueBytes;
  const mayBeCut = !page || page.messages.some((message) => message.truncated);
  if (hasFirstField && mayBeCut) startList();
  else if (page) draw();
}

function select(messages, isSelected) {
  for (const message of messages) {
    if (!isSelected) selected.delete(messageId(message));
    else if (selected.size < MAX_MESSAGES_PER_REQUEST) selected.set(messageId(message), message);
  }
  if (page) draw();
}

/** @param {Api.BrowsedMessage} message */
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
  function onSent() {
    clear();
    showHandled();
  }
  const reason = params.get("reason");
  return [
    reason &&
      letters.length > 0 &&
      button("Redrive all of this reason…", {
        icon: "rotate-ccw",
        permission: "consume",
        onclick: () => openReasonRedrive(reason, letters[0], showHandled),
      }),
    button("Select page", { key: "page", variant: "quiet", onclick: () => select(letters, true) }),
    selected.size > 0 && [
      button("Clear selection", { variant: "quiet", onclick: clear }),
      h("span", { class: "muted small" }, `${format.count(selected.size, "dead letter")} selected`),
      button("Redrive selected", {
        icon: "rotate-ccw",
        permission: "consume",
        onclick: () => openSelectedRedrive([...selected.values()], onSent),
      }),
      button("Discard selected", {
        icon: "trash-2",
        permission: "admin",
        onclick: () => openSelectedDiscard([...selected.values()], onSent),
      }),
    ],
  ];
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
      text: /^\s|\s$/.test(params.get("key", "")) && "The key begins or ends with a space, which counts.",
      actions: button("Clear filters", { onclick: () => params.set(noFilters()) }),
    });
  }
  if (page.heldBack > 0) return emptyState({ icon: "clock", title: "No messages can be read yet" });
  const actions = [produceButton(), button("Connect an application", { href: topic.url("connect") })];
  return emptyState({
    title: "No messages",
    text: hasOffsets()
      ? "Nothing has been published yet, or the retention of all messages has ended."
      : "Nothing has been published yet, or Pulsar has deleted it. Without a retention on the namespace, Pulsar keeps only what a subscription has not acknowledged.",
    actions,
  });
}

function pager() {
  const note = (text) => h("span", { class: "muted small grow" }, text);
  if (mode() === "tail") return note(`The tail keeps the newest ${TAIL_SIZE} messages.`);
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
  if (result === page || (isTailHeld && page)) return;
  replacePage(result);
  if (page instanceof Scan) page.run();
  else draw();
}

function replacePage(next) {
  const previous = page;
  page = next;
  if (previous instanceof Scan) previous.stop();
}

/** @param {string[]} visibleFields */
function showMasking(visibleFields) {
  render(byId("masking"), maskedNotice(visibleFields));

  const isKeyHidden = !visibleFields.includes("key");
  Object.assign(filterForm().elements.namedItem("key"), {
    disabled: isKeyHidden,
    placeholder: isKeyHidden ? "The key is hidden" : "Any key",
  });
}

function draw() {
  if (isMasked()) showMasking((page.last ?? page).visibleFields);
  else hasDeadLetters ||= Boolean(params.get("reason")) || findOrigin(page.messages) !== null;
  if (hasDeadLetters) showReasons();

  columns.splice(0, columns.length, ...buildColumns());
  table.update(page.messages);
  render(byId("pager"), pager());
  render(byId("selection"), selectionBar());
  render(
    byId("scan-notice"),
    page instanceof Scan && (isSearch() || !page.isDone) && scanProgress(page),
    page.jumped &&
      banner({
        text: "Messages arrived faster than the tail can show them, so it skipped ahead. Add a filter to see fewer.",
      }),
    scanWarnings(page, reloadList),
  );
}

function loadPage(query) {
  const cursor = params.get("cursor");
  // A search can take long, so only the Refresh button repeats it.
  if (isSearch() && page?.firstCursor === cursor) return page;
  const onChange = (scan) => scan === page && draw();
  return new Scan({
    read: (next) => read({ ...query, ...next, maxValueBytes: valueBytes() }),
    wanted: PAGE_SIZE,
    cursor,
    onChange,
  })
    .step()
    .catch(offerRepair);
}

function offerRepair(error) {
  throw Object.assign(error, { actions: repairButtons(error, reloadList) });
}

function loadTail(filters) {
  if (isTailHeld && page) return page;
  return readTail({ ...filters, maxValueBytes: valueBytes() }, page).catch(offerRepair);
}

function holdButton() {
  function toggle({ currentTarget }) {
    isTailHeld = !isTailHeld;
    currentTarget.ariaPressed = isTailHeld;
  }
  return button("Hold still", { key: "hold", "aria-pressed": isTailHeld, onclick: toggle });
}

function cliFilters({ key, text, field, property, reason, segmentId, offset, sinceMs, untilMs }) {
  const isoTime = (timeMs) => (timeMs === null ? null : new Date(timeMs).toISOString());
  const options = {
    "--key": key,
    "--text": text,
    "--field": field,
    "--property": property,
    "--reason": reason,
    "--segment-id": segmentId,
    "--offset": offset,
    "--from": isoTime(sinceMs),
    "--to": isoTime(untilMs),
  };
  return Object.entries(options)
    .filter(([, value]) => value !== null)
    .flat()
    .concat(isMasked() ? ["--masked"] : []);
}

function cli(filters) {
  const commands = isSearch()
    ? { newest: ["search"], oldest: ["search", "--oldest"] }
    : { newest: ["browse", "--newest"], oldest: ["browse"] };
  const [command, ...order] = commands[mode()] ?? ["tail"];
  return ["messages", command, topic.name, ...order, ...cliFilters(filters)];
}

const toolButton = (title, iconName, onclick, disabledReason) =>
  button(h("span", { class: "wide-label" }, title), {
    icon: iconName,
    variant: "quiet",
    title,
    onclick,
    disabledReason,
  });

function listTools(filters) {
  const download = () =>
    openDownload(filters, cliFilters(filters), [
      ...(hasDeadLetters ? [REASON_COLUMN] : []),
      ...pinnedColumns(),
    ]);
  const reasonFilter =
    filters.reason &&
    button([h("span", { class: "truncate" }, "Reason: ", textPreview(filters.reason)), icon("x")], {
      key: "reason",
      variant: "reason-filter",
      title: "Remove this filter",
      onclick: () => params.set({ reason: null }),
    });

  return [
    segmented({
      label: "Order",
      options: MODES,
      value: mode(),
      onchange: (value) => params.set({ mode: value }),
    }),
    mode() === "tail" && holdButton(),
    reasonFilter,
    h(
      "div",
      { class: "row list-buttons" },
      toolButton("Refresh", "refresh-cw", reloadList),
      toolButton("Columns", "columns-3", () => openColumnPicker(page?.messages ?? [])),
      toolButton(
        "Download results",
        "download",
        download,
        !can("inspect") && `Requires the read permission on ${topic.name}.`,
      ),
    ),
  ];
}

export function startList() {
  const trimmed = (name) => params.get(name)?.trim() || null;
  const segmentId = params.integer("segment");
  const offset = segmentId === null ? null : params.integer("offset");
  const filters = {
    key: params.get("key"),
    text: trimmed("text"),
    field: trimmed("field"),
    property: trimmed("property"),
    reason: params.get("reason"),
    segmentId,
    offset,
    sinceMs: params.integer("from"),
    untilMs: params.integer("to"),
  };
  const query = { ...filters, order: mode() === "oldest" ? "oldest" : "newest", count: PAGE_SIZE };
  const isTail = mode() === "tail";
  isTailHeld = false;

  Object.assign(filterForm().elements.namedItem("offset"), {
    disabled: segmentId === null,
    title: segmentId === null ? "Enter a segment first." : "",
  });
  showFilterError();
  const path = topic.path(isMasked() ? "maskedMessages" : "messages");
  render(byId("commands"), equivalents({ path, query }, cli(filters)));
  render(byId("list-tools"), listTools(filters));

  polling?.stop();
  replacePage(null);
  pageValueBytes = valueBytes();
  polling = poll({
    element: byId("results"),
    load: () => (isTail ? loadTail(filters) : loadPage(query)),
    show,
    dependsOn: ["cursor"],
    intervalMs: isTail ? TAIL_INTERVAL_MS : BROWSE_INTERVAL_MS,
  });
}

export function stopList() {
  polling?.stop();
  polling = null;
  earlierCursors = [];
  replacePage(null);
  hideReasons();
}

/** Return to the first page. A cursor is valid only with the filters that produced it. */
function restart() {
  if (!polling) return; // The trace is shown.
  polling.stop();
  earlierCursors = [];
  params.set({ cursor: null });
  startList();
}

export function reloadList() {
  restart();
  recountReasons();
}

/** Show which dead letters a redrive or a discard has taken. */
function showHandled() {
  polling?.refresh();
  recountReasons();
}

/** Show what the user has just sent or redriven. */
export function showNewest() {
  params.set({ ...noFilters(), view: null, cursor: null, mode: mode() === "tail" ? "tail" : null });
  recountReasons();
}

/** Connect the list to its page. Call this once, before `startList`. */
export function mountList() {
  const form = filterForm();
  if (isMasked()) params.set({ segment: null, offset: null, reason: null });
  filterNames = [...bindFilters(form), ...["from", "to"].map(bindTime), "reason"];
  table = localTable(byId("messages"), {
    label: "Messages",
    columns,
    key: messageId,
    empty,
    pageSize: TAIL_SIZE,
    paged: false,
    prefix: "table-",
  });

  form.querySelector("[name=offset]").closest("label").hidden = !hasOffsets() || isMasked();
  form.querySelector("[name=segment]").closest("label").hidden = isMasked();
  if (isMasked()) form.querySelector("[name=text]").setAttribute("placeholder", "In the visible fields");
  revealUsedFilters();
  params.subscribe(FOLDED_FILTERS, revealUsedFilters);
  byId("toggle-filters").addEventListener("click", () => expandFilters(byId("more-filters").hidden));
  form.addEventListener("input", showFilterError);

  params.subscribe([...filterNames, "mode"], restart);
  params.subscribe(["columns"], changeColumns);
}
