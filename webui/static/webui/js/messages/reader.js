/** Read bounded pages of messages, and follow a topic's end. */

import { api } from "../kit/index.js";
import { topic } from "../topic/store.js";
import { noteHandled } from "./handling.js";
import { isMasked, toListedPage } from "./masked.js";
import { whenAdmitted } from "./requests.js";

export const PAGE_SIZE = 50;
export const TAIL_SIZE = 100;
export const WHOLE_VALUE_BYTES = 32 * 1024 * 1024;
/** How much of each value the list reads while a field is pinned. */
export const FIELD_VALUE_BYTES = 256 * 1024;
const PREVIEW_BYTES = 4096;
const MAX_REQUESTS_PER_PAGE = 4;

/** @overload @param {any} query @returns {Promise<Api.MessagePage>} */
/** @overload @param {any} query @param {"trace"} resource @returns {Promise<Api.KeyTrace>} */
/**
 * Send one request to "messages" or "trace".
 * @param {any} query @param {"messages"|"trace"} [resource] @returns {Promise<any>}
 */
export async function read({ maxValueBytes = PREVIEW_BYTES, ...query }, resource = "messages") {
  if (resource === "messages" && isMasked())
    return toListedPage(await whenAdmitted(() => api.get(topic.path("maskedMessages"), query)));

  /** @type {any} */
  const page = await whenAdmitted(() =>
    api.get(topic.path(resource), { maxValueBytes, decode: true, ...query }),
  );
  if (resource === "messages") noteHandled(page);
  return page;
}

/** Try to fill a page. The server bounds each scan, so a search for a rare key returns short pages. */
async function readPage(query, count) {
  /** @type {Api.MessagePage & {visibleFields?: string[]}} */
  let page = await read({ ...query, count });
  for (
    let requests = 1;
    requests < MAX_REQUESTS_PER_PAGE && page.hasMore && page.messages.length < count;
    requests++
  ) {
    const next = await read({ ...query, cursor: page.cursor, count: count - page.messages.length });
    page = {
      ...next,
      messages: [...page.messages, ...next.messages],
      skipped: page.skipped || next.skipped,
      tailCursor: page.tailCursor,
    };
  }
  return page;
}

/**
 * Return the newest messages, given the previous result.
 * A tail that falls behind jumps to the end and sets `jumped`.
 */
export async function readTail(filters, previous) {
  if (!previous) return readPage({ ...filters, order: "newest" }, TAIL_SIZE);
  const page = await readPage({ ...filters, cursor: previous.tailCursor }, TAIL_SIZE);
  // Once the setting has changed, the older rows show too much or too little.
  if (String(page.visibleFields) !== String(previous.visibleFields)) return readTail(filters);
  if (page.hasMore) return { ...(await readTail(filters)), jumped: true };
  return {
    messages: [...page.messages.reverse(), ...previous.messages].slice(0, TAIL_SIZE),
    tailCursor: page.cursor,
    skipped: previous.skipped || page.skipped,
    jumped: previous.jumped,
    heldBack: page.heldBack,
    visibleFields: page.visibleFields,
  };
}
