/**
 * The events and periods that all of a page's charts mark.
 * @typedef {{kind: string, fromMs: number, toMs: ?number, text: string, count?: number, subscription?: string}} Annotation
 */

const MARKER_PX = 4;
/** The height of the strip above a chart in which its events are marked. */
export const MARK_STRIP_PX = 12;
/** Events that are closer than this share a mark, which has room for their number. */
const MARK_SPACING_PX = 36;
/** With less room per event, lines across the chart would hide its data. */
const LINE_SPACING_PX = 50;
const BAND_PX = 3;
const BAND_OPACITY = 0.12;
const SHADE_OPACITY = 0.08;
const MAX_DESCRIBED = 4;

/** The shapes differ too, for readers who cannot tell the colours apart. */
export const ANNOTATION_KINDS = {
  SPLIT: { label: "Split", color: "accent", shape: "down" },
  MERGE: { label: "Merge", color: "success", shape: "up" },
  REBUCKET: { label: "Rebucket", color: "muted", shape: "down" },
  MOVE: { label: "Move", color: "warning", shape: "right" },
  POLICY: { label: "Policy change", color: "text", shape: "square" },
  WINDOW: { label: "Scaling window", color: "success", shape: "band" },
  NO_AUTOSCALING: { label: "No autoscaling", color: "warning", shape: "hatched" },
  LIMITED_AUTOSCALING: { label: "Limited autoscaling", color: "muted", shape: "hatched" },
  PROBLEM: { label: "Problem", color: "load-high", shape: "shade" },
  CRITICAL_PROBLEM: { label: "Critical problem", color: "danger", shape: "shade" },
};

const isEvent = ({ toMs, count = 0 }) => toMs === null || count > 0;

/** The server may have joined several events into one annotation. */
export const countAnnotations = (items) => items.reduce((sum, { count = 1 }) => sum + count, 0);

/**
 * Join the periods that overlap, so that several translucent bands do not add up. Instants stay as they are.
 * @param {{fromMs: number, toMs: ?number}[]} periods
 */
export function joinPeriods(periods) {
  const joined = [];
  for (const { fromMs, toMs } of periods.toSorted((a, b) => a.fromMs - b.fromMs)) {
    const last = joined.at(-1);
    if (toMs !== null && last?.toMs && last.toMs >= fromMs) last.toMs = Math.max(last.toMs, toMs);
    else joined.push({ fromMs, toMs });
  }
  return joined;
}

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

  /** Return the marks between two positions. Each stands for `count` events, and the first has `kind`. */
  marks({ left, right }, x) {
    const marks = [];
    for (const { kind, fromMs, count = 1 } of this.items.filter(isEvent)) {
      const [at, last] = [Math.round(x(fromMs)), marks.at(-1)];
      if (at < Math.floor(left) || at > Math.ceil(right)) continue;
      if (last && at - last.at < MARK_SPACING_PX) last.count += count;
      else marks.push({ at, kind, count });
    }
    return marks;
  }

  /** Paint the marks in the strip above an area. The arguments are those of `paint`. */
  paintMarks(context, area, x, color) {
    const top = area.top - MARK_STRIP_PX;
    context.save();
    const font = `10px ${getComputedStyle(document.body).fontFamily}`;
    Object.assign(context, { font, textAlign: "center", textBaseline: "top" });
    for (const { at, kind, count } of this.marks(area, x)) {
      const text = `×${count}`;
      const maxX = area.right - context.measureText(text).width / 2;
      context.fillStyle = color(count > 1 ? "accent" : ANNOTATION_KINDS[kind].color);
      if (count > 1) context.fillText(text, Math.min(at, maxX), top + 1);
      else paintMarker(context, at + 0.5, top + 2, ANNOTATION_KINDS[kind].shape);
    }
    context.restore();
  }

  /** Paint on an area of a canvas. `x` converts a time, and `color` is the kit's function of that name. */
  paint(context, { left, top, right, bottom }, x, color) {
    context.save();
    context.beginPath();
    context.rect(left, top, right - left, bottom - top);
    context.clip();
    context.lineWidth = 1;
    const events = this.items.filter(isEvent);
    const isDense = countAnnotations(events) * LINE_SPACING_PX > right - left;
    const shown = this.items.filter((item) => !(isDense && isEvent(item)));
    for (const [kind, items] of Map.groupBy(shown, (item) => item.kind)) {
      const { color: token, shape } = ANNOTATION_KINDS[kind];
      const [solid, faint] = [color(token), color(token, shape === "shade" ? SHADE_OPACITY : BAND_OPACITY)];
      context.strokeStyle = color(token, shape === "hatched" ? 0.25 : 0.55);
      for (const { fromMs, toMs } of joinPeriods(items)) {
        context.fillStyle = solid;
        if (toMs === null) {
          context.setLineDash([3, 3]);
          context.stroke(new Path2D(`M${Math.round(x(fromMs)) + 0.5},${top} V${bottom}`));
          continue;
        }
        const start = Math.max(left, x(fromMs));
        const width = Math.max(1, Math.min(right, x(toMs)) - start);
        // A problem can last for the whole range, where an edge would look like a line of data.
        if (shape !== "shade")
          context.fillRect(start, shape === "hatched" ? bottom - BAND_PX : top, width, BAND_PX);
        context.fillStyle = faint;
        if (shape === "hatched") paintHatching(context, start, top, width, bottom - top);
        else context.fillRect(start, top, width, bottom - top);
      }
    }
    context.restore();
  }
}

function paintMarker(context, x, top, shape) {
  const size = 2 * MARKER_PX;
  const outline = {
    down: `M${x - MARKER_PX},${top} h${size} L${x},${top + size} z`,
    up: `M${x - MARKER_PX},${top + size} h${size} L${x},${top} z`,
    right: `M${x - MARKER_PX},${top} v${size} L${x + MARKER_PX},${top + MARKER_PX} z`,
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
