/**
 * Fetch a page's frame while the pointer or the focus is on its link. `speculation_rules.json` makes the
 * browser do that for a link with `data-ahead`. The frame's scripts, and so its requests, wait for the click.
 */

const PAGE_LINKS = "a[data-page], a.brand, .breadcrumbs a, main a[href*='/topics/']";
/** A pointer that only passes a link leaves it sooner. */
const DELAY_MS = 60;
/** The frame shows the user's permissions, so it must not grow old. */
const KEEP_MS = 10_000;

export function loadAhead() {
  /** @type {?HTMLAnchorElement} */
  let current = null;
  /** @type {number|undefined} */
  let timer;

  function drop() {
    clearTimeout(timer);
    current?.removeAttribute("data-ahead");
    current = null;
  }

  function mark() {
    current?.setAttribute("data-ahead", "");
    timer = setTimeout(drop, KEEP_MS);
  }

  /** @param {Event} event */
  function follow({ target }) {
    const link = /** @type {?HTMLAnchorElement} */ (/** @type {Element} */ (target).closest(PAGE_LINKS));
    if (link === current) return;

    drop();
    if (
      link?.origin !== location.origin ||
      (link.pathname === location.pathname && link.search === location.search)
    )
      return;
    current = link;
    timer = setTimeout(mark, DELAY_MS);
  }

  for (const type of ["pointerover", "focusin"]) document.body.addEventListener(type, follow);
}
