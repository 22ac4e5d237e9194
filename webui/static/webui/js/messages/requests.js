/** Read single messages of any topic, within its delivery rate limit. */

import { api, config } from "../kit/index.js";
import { noteHandled } from "./handling.js";
import { messageId } from "./values.js";

const MAX_THROTTLED_MS = 20_000;
const MIN_RETRY_MS = 100;
const MAX_NEXT_MESSAGES = 20;

/**
 * Send a request that reads messages.
 * It waits for a delivery rate limit, or the first request of a page could always use up the second's room.
 * @template Response
 * @param {() => Promise<Response>} send
 */
export async function whenAdmitted(send) {
  const deadline = Date.now() + MAX_THROTTLED_MS;
  for (;;) {
    try {
      return await send();
    } catch (error) {
      if (!(error instanceof api.ApiError) || error.code !== "throttled") throw error;
      const waitMs = Math.max(MIN_RETRY_MS, error.fields.retry_after_seconds * 1000);
      if (Date.now() + waitMs > deadline) throw error;
      await new Promise((resolve) => setTimeout(resolve, waitMs));
    }
  }
}

/**
 * Read the message at a position. Throws ApiError if there is none.
 * @param {string} topic @param {Api.MessageId & {pulsarId?: string}} id @param {number} maxValueBytes
 */
export async function readMessage(topic, id, maxValueBytes) {
  const { segmentId, offset, pulsarId } = id;
  const query = {
    segmentId,
    ...(pulsarId ? { pulsarId } : { offset }),
    maxValueBytes,
    count: 1,
    decode: true,
  };
  const page = await whenAdmitted(() => api.get(api.path("scalable", topic, "messages"), query));
  if (topic === config.topic) noteHandled(page);

  const { messages } = page;
  if (messages.length === 0 || messageId(messages[0]) !== messageId(id))
    throw new api.ApiError(404, {
      reason: "This message does not exist.",
      hint: "Its retention may have ended, or it may wait for an open transaction.",
    });
  return messages[0];
}

/**
 * Read a subscription's next message in each segment, oldest first.
 * @param {string} topic @param {string} subscription
 */
export function readNext(topic, subscription) {
  const query = { heads: true, count: MAX_NEXT_MESSAGES };
  return whenAdmitted(() => api.get(api.subscriptionPath(topic, subscription, "peek"), query));
}

/** Explain why `readNext` has found nothing. @param {Api.PeekResult} next */
export const explainNoNext = ({ complete }) =>
  complete
    ? "It has acknowledged all messages, apart from any that are delayed, running or retrying, or wait for an open transaction."
    : "Its next message is in a corrupt batch, or behind more delayed messages than the server examines.";
