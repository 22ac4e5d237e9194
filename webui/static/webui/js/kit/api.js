/** The REST client. See `webui/api.d.ts` for its types. */

import { addMainData, afterMainData, takeEarlyResponse } from "./early.js";
import { config } from "./session.js";
import { beginRequest } from "./snapshots.js";
import { encodeName, rootUrl } from "./url.js";

const READ_TIMEOUT_MS = 20_000;
const WRITE_TIMEOUT_MS = 90_000;
/** The statuses with which a gateway refuses a request that lacks its login. */
const LOGIN_STATUSES = new Set([401, 403, 511]);

/** An error response. `status` is 0 if none arrived. `message` holds the reason and the remedy. */
export class ApiError extends Error {
  constructor(
    status,
    { reason = `The server responded with status ${status}.`, hint = "", code = "", fields = {} },
  ) {
    super(`${reason} ${hint}`.trim());
    this.status = status;
    this.reason = reason;
    this.hint = hint;
    this.code = code;
    /** @type {Record<string, any>} */
    this.fields = fields;
  }

  /** Whether the same request may succeed later. After a 401, the user can log in again in another tab. */
  get isTransient() {
    return [0, 401, 429].includes(this.status) || this.status >= 500;
  }
}

/** A path's type has `{}` in place of each name, so TypeScript cannot derive it from the text. @returns {any} */
const join = (parts) => parts.join("/");

/**
 * Join and escape names, as in `path("scalable", "acme/shop/orders", "stats")`.
 * @type {Api.PathBuilder}
 */
export const path = (...names) => join(names.map((name) => encodeName(String(name))));

/**
 * Return a path below a subscription, whose name can contain slashes: `subscriptionPath(topic, name, "skip")`.
 * @type {Api.ScopedPathBuilder<"scalable/{}/subscriptions">}
 */
export const subscriptionPath = (topic, ...[name, ...parts]) =>
  join([path("scalable", topic, "subscriptions"), encodeURIComponent(String(name)), ...parts]);

export const url = (path, query, base = "admin/v2/") => rootUrl(base + path, query);

/**
 * Return a resource. Throws ApiError.
 * @type {<P extends Api.Path<"GET">>(path: P, query?: Api.Query<P>) => Promise<Api.Response<P>>}
 */
export const get = (path, query) => send({ path, query });

/**
 * Send a request and return its JSON body, or null if it has none. Throws ApiError.
 * @type {<P extends string, M extends string = "GET">(request: Api.Request & {path: P, method?: M}) =>
 *   Promise<Api.Method extends M ? any : Api.Response<P, M & Api.Method>>}
 */
export const send = async (request) => (await exchange(request)).body;

/**
 * Dispatches "ended" when a request finds that the login has ended, "intercepted" when a gateway with its own
 * login answers instead of the server, and "valid" when a request succeeds.
 */
export const login = new EventTarget();

const inFlight = new Set();
/** @type {Promise<unknown>} */
let sessionChange = Promise.resolve();
let receivesRequestIds = false;

/**
 * Like `send`, for a request that replaces the session. No other request overlaps it, because one that
 * arrived with the old cookie would lead to the login page.
 * @param {Api.Request} request
 */
export async function sendAlone(request) {
  const result = Promise.allSettled([sessionChange, ...inFlight]).then(() => transmit(request));
  sessionChange = Promise.allSettled([result]);
  return (await result).body;
}

/**
 * Like `send`, but return `{status, headers, body, text}`.
 * @param {Api.Request} request
 */
export function exchange(request) {
  const isPlainRead = (request.method ?? "GET") === "GET" && !request.headers;
  const result = isPlainRead ? read(request) : sessionChange.then(() => transmit(request));
  inFlight.add(result);
  return result.finally(() => inFlight.delete(result));
}

/** @typedef {{reply?: Promise<{response: Response, text: string}>}} Slot Holds a reply that callers share. */

/** The reads that have not been sent yet, by URL. @type {Map<string, Slot>} */
const waitingReads = new Map();

/** @param {Response} response */
const readReply = async (response) => ({ response, text: await response.text() });

/**
 * Let the page's main data go first. Equal reads share a request, unless it is already under way, because
 * its response could then be older than a change that the caller has made.
 * @param {Api.Request} request
 */
async function read(request) {
  const address = url(request.path, request.query, request.base);

  const early = takeEarlyResponse(address);
  if (early) {
    const result = transmit(request, { reply: early.then(readReply) });
    addMainData(result);
    return result;
  }

  const slot = waitingReads.get(address) ?? {};
  waitingReads.set(address, slot);
  await Promise.all([sessionChange, afterMainData()]);
  waitingReads.delete(address);
  return transmit(request, slot);
}

/** @param {Api.Request} request @param {Slot} slot */
async function transmit(request, slot = {}) {
  const { method = "GET", base, path, query, body, bodyText = JSON.stringify(body), timeoutMs } = request;
  if (path.split("/").some((part) => /^\.{0,2}$/.test(part))) {
    // The browser would resolve these and send the request to a different resource.
    throw new ApiError(400, { code: "invalid_name", reason: "A name cannot be empty, '.' or '..'." });
  }

  const { headers, finish } = beginRequest(request);
  let response, text, content;
  try {
    slot.reply ??= fetch(url(path, query, base), {
      method,
      headers: {
        Accept: "application/json",
        "Content-Type": "application/json",
        ...(method !== "GET" && { "X-CSRFToken": csrfToken() }),
        ...headers,
      },
      body: bodyText,
      redirect: "manual", // The API never redirects.
      signal: AbortSignal.timeout(timeoutMs ?? (method === "GET" ? READ_TIMEOUT_MS : WRITE_TIMEOUT_MS)),
    }).then(readReply);
    ({ response, text } = await slot.reply);
    content = text && response.headers.get("Content-Type")?.includes("json") ? JSON.parse(text) : null;
  } catch {
    const hint =
      method === "GET"
        ? "Check your connection."
        : "Check whether the change was applied before you try again.";
    throw new ApiError(0, { reason: "The server did not respond.", hint });
  }

  finish(response.headers, content);
  checkResponse(method, response, content);
  return { status: response.status, headers: response.headers, body: content, text };
}

/**
 * Throw ApiError unless a request has succeeded, and announce the state of the login.
 * @param {string} method @param {Response} response @param {any} content Its parsed JSON, or null.
 */
export function checkResponse(method, response, content) {
  if (isIntercepted(method, response, content)) {
    login.dispatchEvent(new Event("intercepted"));
    throw new ApiError(401, {
      reason: "A gateway answered instead of the server.",
      hint: "Log in to the gateway again, and then retry.",
    });
  }
  if (response.status === 401) {
    login.dispatchEvent(new Event("ended"));
    throw new ApiError(401, { code: content?.code, reason: "You are no longer logged in." });
  }
  if (!response.ok) throw new ApiError(response.status, content ?? {});

  receivesRequestIds ||= response.headers.has("X-Request-Id");
  login.dispatchEvent(new Event("valid"));
}

/**
 * Return whether a gateway has answered with its login. Its other errors, such as 502, do not count.
 * @param {string} method @param {Response} response @param {any} content
 */
function isIntercepted(method, { type, ok, status, headers }, content) {
  if (type === "opaqueredirect") return true;
  if (!ok) return LOGIN_STATUSES.has(status) && !(content?.code && content.reason);
  if (headers.get("Content-Type")?.includes("html")) return true;

  // The server gives each response an id, but a proxy may remove that header from all of them.
  const lacksRequestId = receivesRequestIds && !headers.has("X-Request-Id");
  const isJsonRead = method === "GET" && content !== null;
  return lacksRequestId && !isJsonRead;
}

export function csrfToken() {
  return (
    document.cookie
      .split("; ")
      .find((cookie) => cookie.startsWith(`${config.csrfCookie}=`))
      ?.split("=")[1] ?? ""
  );
}

export function shellQuote(value) {
  return /^[\w@%+=:,./-]+$/.test(value) ? value : `'${String(value).replaceAll("'", "'\\''")}'`;
}

/**
 * Return the CLI command with these arguments, quoted for the shell.
 * An argument `{stdin}` supplies its input.
 */
export const cliCommand = (args) =>
  ["scalable-topics", ...args]
    .map((arg) => (arg?.stdin ? `<<< ${shellQuote(arg.stdin)}` : shellQuote(arg)))
    .join(" ");

/** Return the curl command that sends a request. @param {Api.Request} request */
export function curlCommand({
  method = "GET",
  base,
  path,
  query,
  body,
  bodyText = JSON.stringify(body),
  headers = {},
  file,
}) {
  return [
    `curl -X ${method} ${shellQuote(url(path, query, base))}`,
    '-H "Authorization: Bearer $SCALABLE_TOKEN"',
    ...Object.entries(headers).map(([name, value]) => `-H ${shellQuote(`${name}: ${value}`)}`),
    ...(file ? [`-T ${shellQuote(`./${file.name}`.replace(/[[\]{}]/g, "\\$&"))}`] : []),
    ...(bodyText === undefined ? [] : [`-H 'Content-Type: application/json' -d ${shellQuote(bodyText)}`]),
  ].join(" \\\n  ");
}
