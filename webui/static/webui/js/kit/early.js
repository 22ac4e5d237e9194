/**
 * Hand the requests that `shell/first.js` has started over to the bundle, and let them go first.
 * Both scripts contain this module, so its state is global.
 */

/** The other requests wait no longer than this for the main data. */
const MAX_WAIT_MS = 1000;
const TIMEOUT_MS = 20_000;

/**
 * @typedef {{socket: WebSocket, events: Event[]}} EarlyWatch A socket, and what has happened on it so far.
 * @typedef {{responses: Map<string, Promise<Response>>, arrivals: Promise<unknown>[], watch?: EarlyWatch}} Early
 */

/** @returns {Early} */
function state() {
  const shared = /** @type {{earlyRequests?: Early}} */ (globalThis);
  shared.earlyRequests ??= { responses: new Map(), arrivals: [] };
  return shared.earlyRequests;
}

/** @param {string} url */
export function requestEarly(url) {
  const response = fetch(url, {
    headers: { Accept: "application/json", Prefer: "snapshot" },
    redirect: "manual",
    signal: AbortSignal.timeout(TIMEOUT_MS),
  });
  response.catch(() => null); // The page reports a failure when it takes the response.
  state().responses.set(url, response);
}

/** @param {WebSocket} socket */
export function watchEarly(socket) {
  /** @type {Event[]} */
  const events = [];
  const snapshot = Promise.withResolvers();

  socket.onopen = socket.onmessage = socket.onclose = (/** @type {Event} */ event) => events.push(event);
  // The snapshot follows the welcome.
  socket.addEventListener(
    "message",
    () => socket.addEventListener("message", snapshot.resolve, { once: true }),
    {
      once: true,
    },
  );
  socket.addEventListener("close", snapshot.resolve);

  state().watch = { socket, events };
  addMainData(snapshot.promise);
}

/** Return the early response for a URL, but only once. @param {string} url */
export function takeEarlyResponse(url) {
  const response = state().responses.get(url);
  state().responses.delete(url);
  return response;
}

/** Return the early watch of the page's topic, but only once. */
export function takeEarlyWatch() {
  const { watch } = state();
  state().watch = undefined;
  return watch;
}

/** Make `afterMainData` wait for a result that the page will draw. @param {Promise<unknown>} result */
export function addMainData(result) {
  state().arrivals.push(result);
}

/** @type {Promise<unknown>|undefined} */
let drawn;

/** Resolves when the main data is on the screen. The node and the browser have more time for it that way. */
export function afterMainData() {
  const { arrivals, responses } = state();
  if (arrivals.length + responses.size === 0) return Promise.resolve();

  drawn ??= new Promise((resolve) => {
    setTimeout(resolve, MAX_WAIT_MS);
    setTimeout(async () => {
      // By now, all modules have started and taken their responses.
      await Promise.allSettled(arrivals);
      requestAnimationFrame(() => setTimeout(resolve));
    });
  }).then(() => responses.clear()); // A later request must not get an old response.
  return drawn;
}
