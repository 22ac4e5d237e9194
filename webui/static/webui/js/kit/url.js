/** Build URLs under the server's path prefix, and keep view state in the query string. */

import { config } from "./session.js";

const TYPING_DELAY_MS = 200;
/** Changing one of these parameters adds a history entry, so that Back undoes it. */
const UNDOABLE_PARAMETERS = ["range", "segment", "message"];
const listeners = new Set();
const isSet = (value) => value !== null && value !== undefined && value !== "";
let shownQuery = new URLSearchParams();

/**
 * Return the absolute URL of a path such as "readyz".
 * Empty values are omitted, and arrays repeat their parameter.
 */
export function rootUrl(path, query = {}) {
  const url = new URL(config.root + path, location.origin);
  for (const [name, values] of Object.entries(query)) {
    for (const value of [values].flat().filter(isSet)) url.searchParams.append(name, value);
  }
  return url.href;
}

/** Return the URL of a page such as "topics", with the current scope, time range and time zone. */
export function pageUrl(path, query = {}) {
  const shared = { namespace: config.namespace, range: params.get("range"), tz: params.get("tz") };
  return rootUrl(path, { ...shared, ...query });
}

/** Escape a tenant, namespace or topic name for a path. A "topic://" prefix is removed. */
export const encodeName = (name) =>
  name
    .replace(/^topic:\/\//, "")
    .split("/")
    .map(encodeURIComponent)
    .join("/");

/** Like `pageUrl`, for a topic's tab. */
export function topicUrl(topic, tab = "overview", query = {}) {
  return pageUrl(`topics/${encodeName(topic)}${tab === "overview" ? "" : `/${tab}`}`, query);
}

/** Return the URL of the list of a namespace's topics. A search would also find those of a namesake. */
export const topicsUrl = (namespace) => pageUrl("topics", { namespace });

let parsed = { search: "", query: new URLSearchParams() };

/** Each link and each time in a table reads parameters, so parse them only when they have changed. */
function currentQuery() {
  const { search } = location;
  if (search !== parsed.search) parsed = { search, query: new URLSearchParams(search) };
  return parsed.query;
}

export const params = {
  /** @type {{(name: string): ?string, <T>(name: string, fallback: T): string|T}} */
  get: (name, fallback = null) => currentQuery().get(name) ?? fallback,

  /**
   * Return a non-negative integer, or `fallback` if the parameter is missing or malformed.
   * @type {{(name: string): ?number, <T>(name: string, fallback: T): number|T}}
   */
  integer: (name, fallback = null) =>
    /^\d{1,15}$/.test(params.get(name, "")) ? Number(params.get(name)) : fallback,

  /**
   * Change parameters. Null or "" removes a parameter.
   * `replace` never adds a history entry. Pass it for a change that the user did not make.
   * `push` always adds one, so that Back closes what the change opens.
   */
  set(changes, { replace = false, push = false } = {}) {
    const url = new URL(location.href);
    for (const [name, value] of Object.entries(changes)) {
      if (isSet(value)) url.searchParams.set(name, value);
      else url.searchParams.delete(name);
    }

    shownQuery = new URLSearchParams(location.search);
    const changed = findChanges(url.searchParams);
    if (push || (!replace && changed.some(isUndoable))) history.pushState(null, "", url);
    else history.replaceState(null, "", url);
    announce(changed);
  },

  /** Call `listener` when one of the named parameters changes. Returns a function that unsubscribes. */
  subscribe(names, listener) {
    const entry = { names, listener };
    listeners.add(entry);
    return () => listeners.delete(entry);
  },
};

const isUndoable = (name) => UNDOABLE_PARAMETERS.includes(name);

function findChanges(query) {
  const names = new Set([...query.keys(), ...shownQuery.keys()]);
  return [...names].filter((name) => query.get(name) !== shownQuery.get(name));
}

function announce(changed) {
  shownQuery = new URLSearchParams(location.search);
  for (const { names, listener } of listeners) {
    if (names.some((name) => changed.includes(name))) listener();
  }
}

/** Show the state that Back or Forward returns to. The shell calls this once. */
export function followHistory() {
  shownQuery = new URLSearchParams(location.search);
  addEventListener("popstate", () => {
    const changed = findChanges(new URLSearchParams(location.search));
    // Many controls read their parameter only when the page loads.
    if (changed.every(isUndoable)) announce(changed);
    else location.reload();
  });
}

/** Delay calls until the user stops typing. */
export function debounce(callback, delayMs = TYPING_DELAY_MS) {
  let timer;
  return (...args) => {
    clearTimeout(timer);
    timer = setTimeout(callback, delayMs, ...args);
  };
}

/** Keep a form's inputs and selects in sync with the parameters of the same names. Returns those names. */
export function bindFilters(form) {
  const controls = [...form.elements].filter((control) => control.name);
  for (const control of controls) {
    const show = () => (control.value = params.get(control.name, ""));
    show();
    params.subscribe([control.name], show);
    control.addEventListener(
      "input",
      debounce(() => control.validity.valid && params.set({ [control.name]: control.value })),
    );
  }
  form.addEventListener("submit", (event) => event.preventDefault());
  return controls.map((control) => control.name);
}

/**
 * Call `callback` if the page was opened with `?action=name`.
 * Removes the parameter, so that a reload does not repeat it.
 */
export function onAction(name, callback) {
  if (params.get("action") !== name) return;
  params.set({ action: null });
  callback();
}
