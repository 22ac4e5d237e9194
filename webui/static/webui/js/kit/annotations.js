/**
 * The events and periods that all of a page's charts mark.
 * @typedef {{kind: string, fromMs: number, toMs: ?number, text: string}} Annotation
 */

const MARKER_PX = 4;
const BAND_PX = 3;
const BAND_OPACITY = 0.12;
const MAX_DESCRIBED = 4;

/** The shapes differ too, for readers who cannot tell the colours apart. */
export const ANNOTATION_KINDS = {
  SPLIT: { label: "Split", color: "accent", shape: "down" },
  MERGE: { label: "Merge", color: "success", shape: "up" },
  REBUCKET: { label: "Rebucket", color: "muted", shape: "down" },
  POLICY: { label: "Policy change", color: "text", shape: "square" },
  WINDOW: { label: "Scaling window", color: "success", shape: "band" },
  NO_AUTOSCALING: { label: "No autoscaling", color: "warning", shape: "hatched" },
  LIMITED_AUTOSCALING: { label: "Limited autoscaling", color: "muted", shape: "hatched" },
};

/** Dispatches "change" when `items` is replaced. */
class Annotations extends EventTarget {
  /** @type {Annotation[]} */
  items = [];
  isTruncated = false;

  /** Take a response of GET annotations. */
  set({ annotations, truncated }) {
    this.items = annotations;
    this.isTruncated = truncated;
    this.dispatchEvent(new Event("change"));
  }

  /** Return a few lines about the annotations within `marginMs` of a time. */
  describe(timeMs, marginMs) {
    const texts = this.items
      .filter(({ fromMs, toMs }) => fromMs - marginMs <= timeMs && timeMs <= (toMs ?? fromMs) + marginMs)
      .map(({ text }) => text);
    const more = texts.length - MAX_DESCRIBED;
    return more > 0 ? [...texts.slice(0, MAX_DESCRIBED), `and ${more} more`] : texts;
  }

  /** Paint on an area of a canvas. `x` converts a time, and `color` is the kit's function of that name. */
  paint(context, { left, top, right, bottom }, x, color) {
    context.save();
    context.beginPath();
    context.rect(left, top, right - left, bottom - top);
    context.clip();
    context.lineWidth = 1;
    for (const [kind, items] of Map.groupBy(this.items, (item) => item.kind)) {
      const { color: token, shape } = ANNOTATION_KINDS[kind];
      const [solid, faint] = [color(token), color(token, BAND_OPACITY)];
      context.strokeStyle = color(token, shape === "hatched" ? 0.25 : 0.55);
      for (const { fromMs, toMs } of items) {
        context.fillStyle = solid;
        if (toMs === null) {
          paintMarker(context, Math.round(x(fromMs)) + 0.5, top, bottom, shape);
          continue;
        }
        const start = Math.max(left, x(fromMs));
        const width = Math.max(1, Math.min(right, x(toMs)) - start);
        context.fillRect(start, shape === "hatched" ? bottom - BAND_PX : top, width, BAND_PX);
        context.fillStyle = faint;
        if (shape === "hatched") paintHatching(context, start, top, width, bottom - top);
        else context.fillRect(start, top, width, bottom - top);
      }
    }
    context.restore();
  }
}

function paintMarker(context, x, top, bottom, shape) {
  context.setLineDash([3, 3]);
  context.stroke(new Path2D(`M${x},${top} V${bottom}`));
  const size = 2 * MARKER_PX;
  const outline = {
    down: `M${x - MARKER_PX},${top} h${size} L${x},${top + size} z`,
    up: `M${x - MARKER_PX},${top + size} h${size} L${x},${top} z`,
    square: `M${x - MARKER_PX},${top} h${size} v${size} h${-size} z`,
  };
  context.fill(new Path2D(outline[shape]));
}

function paintHatching(context, left, top, width, height) {
  context.save();
  context.clip(new Path2D(`M${left},${top} h${width} v${height} h${-width} z`));
  context.setLineDash([]);
  context.beginPath();
  for (let x = left - height; x < left + width; x += 2 * MARKER_PX) {
    context.moveTo(x, top);
    context.lineTo(x + height, top + height);
  }
  context.stroke();
  context.restore();
}

export const annotations = new Annotations();
