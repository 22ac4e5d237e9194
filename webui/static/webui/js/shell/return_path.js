/** Return to a list as the user left it, by Back or by the breadcrumb. */

/** Rows that arrive later than this must not move the page. */
const RESTORE_TIMEOUT_MS = 20_000;
const USER_EVENTS = ["wheel", "touchstart", "pointerdown", "keydown"];
/** These open a dialog, and are not a part of the list. */
const DIALOG_PARAMETERS = ["action", "topic"];

/** @typedef {{search: string, scrollY: number}} Place */

/** @param {string} pathname @returns {?Place} */
const readPlace = (pathname) => JSON.parse(sessionStorage.getItem(`place:${pathname}`) ?? "null");

/**
 * Return a link to a list with the query that the list last had, unless the link names another scope.
 * @param {string} href @param {string} lastSearch
 */
export function withLastQuery(href, lastSearch) {
  const url = new URL(href);
  const last = new URLSearchParams(lastSearch);
  const names = ["namespace", ...url.searchParams.keys()];
  if (names.some((name) => url.searchParams.get(name) !== last.get(name))) return href;

  for (const name of DIALOG_PARAMETERS) last.delete(name);
  url.search = String(last);
  return url.href;
}

/**
 * The browser tries only while the page loads, when the rows have not arrived yet.
 * @param {number} top
 */
function scrollWhenFilled(top) {
  const observer = new ResizeObserver(() => {
    scrollTo({ top });
    if (scrollY >= top - 1) observer.disconnect();
  });
  observer.observe(document.body);

  const stop = () => observer.disconnect();
  setTimeout(stop, RESTORE_TIMEOUT_MS);
  for (const type of USER_EVENTS) addEventListener(type, stop, { once: true, passive: true });
}

export function rememberPlaces() {
  // Reading the position on leaving would make Chromium compute all styles again, and delay the next page.
  let top = 0;
  addEventListener("scroll", () => (top = scrollY));
  addEventListener("pagehide", () => {
    sessionStorage.setItem(
      `place:${location.pathname}`,
      JSON.stringify({ search: location.search, scrollY: top }),
    );
  });

  const [navigation] = /** @type {PerformanceNavigationTiming[]} */ (
    performance.getEntriesByType("navigation")
  );
  const place = readPlace(location.pathname);
  if (navigation?.type !== "navigate" && place?.search === location.search) scrollWhenFilled(place.scrollY);

  const link = /** @type {?HTMLAnchorElement} */ (document.querySelector(".breadcrumbs a"));
  const list = link && readPlace(link.pathname);
  if (list) link.href = withLastQuery(link.href, list.search);
}
