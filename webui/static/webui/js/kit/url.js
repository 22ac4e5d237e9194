/** Build URLs under the server's path prefix, and keep view state in the query string. */

import { config } from "./session.js";

const TYPING_DELAY_MS = 200;
const listeners = new Set();
const isSet = (value) => value !== null && value !== undefined && value !== "";

/**
 * Return the absolute URL of a path such as "topics".
 * Empty values are omitted, and arrays repeat their parameter.
 */
export function pageUrl(path, query = {}) {
  const url = new URL(config.root + path, location.origin);
  for (const [name, values] of Object.entries(query)) {
    for (const value of [values].flat().filter(isSet)) url.searchParams.append(name, value);
  }
  return url.href;
}

/** Escape a tenant, namespace or topic name for a path. A "topic://" prefix is removed. */
export const encodeName = (name) =>
  name
    .replace(/^topic:\/\//, "")
    .split("/")
    .map(encodeURIComponent)
    .join("/");

/** Return the URL of a topic's tab, with the current time range and time zone. */
export function topicUrl(topic, tab = "overview", query = {}) {
  return pageUrl(`topics/${encodeName(topic)}${tab === "overview" ? "" : `/${tab}`}`, {
    range: params.get("range"),
    tz: params.get("tz"),
    ...query,
  });
}

export const params = {
  /** @type {{(name: string): ?string, <T>(name: string, fallback: T): string|T}} */
  get: (name, fallback = null) => new URLSearchParams(location.search).get(name) ?? fallback,

  /**
   * Return a non-negative integer, or `fallback` if the parameter is missing or malformed.
   * @type {{(name: string): ?number, <T>(name: string, fallback: T): number|T}}
   */
  integer: (name, fallback = null) =>
    /^\d{1,15}$/.test(params.get(name, "")) ? Number(params.get(name)) : fallback,

  /** Change parameters without adding a history entry. Null or "" removes a parameter. */
  set(changes) {
    const url = new URL(location.href);
    for (const [name, value] of Object.entries(changes)) {
      if (isSet(value)) url.searchParams.set(name, value);
      else url.searchParams.delete(name);
    }
    const changed = Object.keys(changes).filter((name) => url.searchParams.get(name) !== params.get(name));
    history.replaceState(null, "", url);
    for (const { names, listener } of listeners) {
      if (names.some((name) => changed.includes(name))) listener();
    }
  },

  /** Call `listener` when one of the named parameters changes. Returns a function that unsubscribes. */
  subscribe(names, listener) {
    const entry = { names, listener };
    listeners.add(entry);
    return () => listeners.delete(entry);
  },
};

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
