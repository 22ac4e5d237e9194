/**
 * Pan and zoom an SVG scene.
 * The `camera` parameter holds "x,y,zoom", where x and y are the centre in scene units.
 */

import { debounce, params } from "../../kit/index.js";

const MIN_ZOOM = 0.1;
const MAX_ZOOM = 3;
const MIN_READABLE_ZOOM = 0.7;
const MAX_FITTED_ZOOM = 1.15;
const MARGIN_PX = 5;
const DRAG_THRESHOLD_PX = 4;
const WHEEL_DOUBLING_PX = 300;
const clamp = (value, min, max) => Math.min(Math.max(value, min), max);

export class Camera {
  /** The size of the viewport in pixels. */
  viewport = { width: 0, height: 0 };
  #content = { width: 1, height: 1 };
  #scene;
  /** Null while the camera fits the content. */
  #chosen = null;
  #save = debounce(() =>
    params.set({
      camera:
        this.#chosen &&
        Object.values(this.#chosen)
          .map((value) => Number(value.toFixed(2)))
          .join(),
    }),
  );

  constructor(element, scene, onResize) {
    this.#scene = scene;
    const [x, y, zoom] = params.get("camera", "").split(",").map(Number);
    if ([x, y, zoom].every(Number.isFinite)) this.#chosen = { x, y, zoom: clamp(zoom, MIN_ZOOM, MAX_ZOOM) };
    new ResizeObserver(([{ contentRect }]) => {
      this.viewport = contentRect;
      // The callback may resize the element, which is an error inside an observer.
      requestAnimationFrame(onResize);
    }).observe(element);
    this.#followPointer(element);
    element.addEventListener(
      "focusin",
      ({ target }) => target.matches(":focus-visible") && this.#reveal(target, element),
    );
  }

  /** Set the size of the content. */
  show(content) {
    this.#content = content;
    this.#apply();
  }

  zoomBy(factor) {
    this.#moveTo({ ...this.#position, zoom: clamp(this.#position.zoom * factor, MIN_ZOOM, MAX_ZOOM) });
  }

  reset() {
    this.#moveTo(null);
  }

  get #position() {
    if (this.#chosen) return this.#chosen;
    const { width, height } = this.#content;
    const availablePx = this.viewport.width - 2 * MARGIN_PX;
    const zoom = clamp(
      Math.min(availablePx / width, this.viewport.height / height),
      MIN_READABLE_ZOOM,
      MAX_FITTED_ZOOM,
    );
    // If the graph is too wide, show its right side, where the active segments are.
    return { x: Math.max(width / 2, width - availablePx / 2 / zoom), y: height / 2, zoom };
  }

  #panBy(rightPx, downPx) {
    const { x, y, zoom } = this.#position;
    this.#moveTo({
      x: clamp(x - rightPx / zoom, 0, this.#content.width),
      y: clamp(y - downPx / zoom, 0, this.#content.height),
      zoom,
    });
  }

  #moveTo(position) {
    this.#chosen = position;
    this.#apply();
    this.#save();
  }

  #apply() {
    const { x, y, zoom } = this.#position;
    this.#scene.setAttribute(
      "transform",
      `translate(${this.viewport.width / 2 - x * zoom} ${this.viewport.height / 2 - y * zoom}) scale(${zoom})`,
    );
  }

  #reveal(node, element) {
    const [inner, outer] = [node, element].map((each) => each.getBoundingClientRect());
    const rightPx = clamp(0, outer.left - inner.left, outer.right - inner.right);
    const downPx = clamp(0, outer.top - inner.top, outer.bottom - inner.bottom);
    if (rightPx || downPx) this.#panBy(rightPx, downPx);
  }

  #followPointer(element) {
    let last = null;
    element.onpointerdown = (event) => (last = event);
    element.onpointerup = element.onpointercancel = () => (last = null);
    element.onpointermove = (event) => {
      if (event.pointerId !== last?.pointerId || event.buttons !== 1) return;
      const offset = [event.clientX - last.clientX, event.clientY - last.clientY];
      if (!element.hasPointerCapture(event.pointerId) && Math.hypot(...offset) < DRAG_THRESHOLD_PX) return;
      element.setPointerCapture(event.pointerId); // This also keeps the drag from clicking a node.
      this.#panBy(...offset);
      last = event;
    };
    element.addEventListener(
      "wheel",
      (event) => {
        if (!event.ctrlKey && !event.metaKey) return;
        event.preventDefault();
        this.zoomBy(2 ** (-event.deltaY / WHEEL_DOUBLING_PX));
      },
      { passive: false },
    );
  }
}
