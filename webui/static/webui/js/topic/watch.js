/**
 * Follow a topic over the WebSocket watch. See docs/reference/websocket.md.
 *
 * @typedef {object} TopicState
 * @property {number} incarnation
 * @property {number} epoch
 * @property {number} revision
 * @property {number} term
 * @property {?string} leaderUrl
 * @property {Map<number, Api.SegmentFrame>} segments By id. Stays the same object if a delta changes no segment.
 * @property {Api.SegmentFrame[]} active The active segments in hash order.
 * @property {Api.TopicDetail} detail
 */

import { afterMainData, takeEarlyWatch } from "../kit/early.js";
import { api } from "../kit/index.js";
import { openWatchSocket, parseFrame } from "./watch_socket.js";

const MIN_BACKOFF_MS = 250;
const MAX_BACKOFF_MS = 8000;
const SNAPSHOT_TIMEOUT_MS = 20_000;
const FINAL_CLOSE_CODES = new Set([4400, 4403, 4404, 4410]);
/** One handshake can also fail because the node was restarting. */
const BLOCKED_AFTER_ATTEMPTS = 2;
const BLOCKED_REASON =
  "The server answers requests, but its WebSocket does not open. A proxy is the usual cause. " +
  "Configure the proxy to use HTTP/1.1 and to forward the Upgrade, Connection and Host headers.";

/**
 * Return the state after a snapshot or delta, or null if a delta was missed.
 * @param {?TopicState} state @param {Api.Snapshot|Api.Delta} frame
 */
export function reduce(state, frame) {
  const isDelta = frame.type === "delta";
  if (isDelta && frame.base_revision !== state?.revision)
    return frame.revision <= state?.revision ? state : null;
  let { segments, active } = isDelta ? state : {};
  if (!isDelta || frame.segments.length > 0 || frame.removed.length > 0) {
    segments = new Map(segments);
    for (const id of isDelta ? frame.removed : []) segments.delete(id);
    for (const segment of frame.segments) segments.set(segment.segmentId, segment);
    active = [...segments.values()]
      .filter((segment) => segment.state === "ACTIVE")
      .sort((a, b) => a.start - b.start);
  }
  const { incarnation, epoch, revision, term, controller_url: leaderUrl } = frame;
  return {
    incarnation,
    epoch,
    revision,
    term,
    leaderUrl,
    segments,
    active,
    detail: frame.detail ?? state?.detail,
  };
}

/**
 * Watch a topic and reconnect with backoff. Returns a function that stops watching.
 * @param {string} name
 * @param {object} callbacks
 * @param {(status: "connecting"|"live"|"reconnecting"|"gone", reason?: string) => void} callbacks.onStatus
 *   "gone" is final. "reconnecting" has a reason while REST works but the socket does not open.
 * @param {(state: TopicState) => void} [callbacks.onState]
 * @param {(frame: object) => void} [callbacks.onFrame] Receives every frame.
 */
export function watchTopic(name, { onStatus, onState, onFrame }) {
  let socket, timer, lastError;
  let state = null;
  let stopped = false;
  let backoffMs = MIN_BACKOFF_MS;
  let hasOpened = false;
  let blockedAttempts = 0;

  /** @param {import("../kit/early.js").EarlyWatch} [early] */
  function connect(early) {
    hasOpened = false;
    socket = early?.socket ?? openWatchSocket(name);
    socket.onopen = () => {
      hasOpened = true;
      blockedAttempts = 0;
    };

    // Parsing a frame takes a while, and what follows must not overtake it.
    const current = socket;
    let handled = Promise.resolve();
    function handleInOrder(parsed, handle) {
      handled = handled
        .then(() => parsed)
        .then((value) => current.onclose && handle(value))
        .catch(reportError);
    }
    socket.onmessage = ({ data }) => handleInOrder(parseFrame(data), receive);
    socket.onclose = (event) =>
      handleInOrder(event.code, (code) => (FINAL_CLOSE_CODES.has(code) ? end(lastError) : void reconnect()));
    timer = setTimeout(reconnect, SNAPSHOT_TIMEOUT_MS);

    for (const event of early?.events ?? []) socket[`on${event.type}`]?.(event);
  }

  function disconnect() {
    clearTimeout(timer);
    if (!socket) return;
    socket.onopen = socket.onmessage = socket.onclose = null;
    socket.close();
  }

  function receive(frame) {
    onFrame?.(frame);
    if (frame.type === "error") lastError = frame.reason;
    if (frame.type === "topic_deleted") end("This topic was deleted.");
    if (frame.type !== "snapshot" && frame.type !== "delta") return;
    if (state && frame.incarnation !== state.incarnation)
      return end("This topic was deleted and created again.");
    const next = reduce(state, frame);
    if (!next) return reconnect();
    clearTimeout(timer);
    backoffMs = MIN_BACKOFF_MS;
    state = next;
    onState?.(state);
    onStatus("live");
  }

  async function reconnect() {
    disconnect();
    reportReconnecting();
    // Browsers hide why a handshake failed.
    // A REST request reveals an expired session or a revoked permission.
    const error = await api.get(api.path("scalable", name, "properties")).then(
      () => null,
      (failure) => failure,
    );
    if (stopped) return;
    if (error?.code && !error.isTransient) return end(error.reason);

    blockedAttempts = hasOpened || error ? 0 : blockedAttempts + 1;
    reportReconnecting();
    timer = setTimeout(connect, backoffMs * (0.5 + Math.random()));
    backoffMs = Math.min(backoffMs * 2, MAX_BACKOFF_MS);
  }

  function reportReconnecting() {
    onStatus("reconnecting", blockedAttempts >= BLOCKED_AFTER_ATTEMPTS ? BLOCKED_REASON : undefined);
  }

  function end(reason = "The server closed the connection.") {
    stop();
    onStatus("gone", reason);
  }

  function stop() {
    stopped = true;
    disconnect();
  }

  onStatus("connecting");
  const early = takeEarlyWatch();
  if (early) connect(early);
  else afterMainData().then(() => stopped || connect());
  return stop;
}
