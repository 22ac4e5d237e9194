/**
 * Tell the server what the user has seen, so that it refuses a change that would undo a colleague's.
 *
 * Each response has a snapshot, and each change sends one. A dialog sends that of the data that it began with.
 *
 * @typedef {{text: string, order: number}} Snapshot `order` says when its request began.
 */

/** A symbol survives `{...row}`, and stays out of JSON. */
const SNAPSHOT = Symbol("snapshot");
/** Enough for a row's own lists, as in `page.grants[0].actions`. */
const MARKED_DEPTH = 4;

let requestCount = 0;
/** @type {Snapshot|undefined} */
let latest;
/** @type {Set<(order: number) => void>} */
const listeners = new Set();
/** @type {Set<(snapshot: Snapshot) => void>} */
const receivers = new Set();
/** @type {Set<Precondition>} */
const sending = new Set();

/** @param {any} value @param {Snapshot} snapshot @param {number} depth */
function mark(value, snapshot, depth) {
  if (depth === 0 || value === null || typeof value !== "object") return;
  for (const member of Object.values(value)) mark(member, snapshot, depth - 1);
  Object.defineProperty(value, SNAPSHOT, { value: snapshot, enumerable: true });
}

/** @param {any} data A response, or a part of one. @returns {Snapshot|undefined} */
const snapshotOf = (data) => data?.[SNAPSHOT];

/** Return the row that was loaded first. @template Row @param {Row[]} rows */
export const findOldest = (rows) =>
  rows.filter(snapshotOf).sort((a, b) => Number(snapshotOf(a)?.order) - Number(snapshotOf(b)?.order))[0];

/**
 * Return the headers of a request that begins now, and the function that notes its response's snapshot.
 * @param {Api.Request} request
 */
export function beginRequest({ method = "GET", headers, seen }) {
  const order = ++requestCount;
  for (const listener of listeners) listener(order);

  const basis = snapshotOf(seen) ?? [...sending].at(-1)?.snapshot ?? latest;
  return {
    headers: {
      ...(method !== "GET" && basis && { "X-Scalable-If-Unchanged": basis.text }),
      ...headers,
      Prefer: [headers?.Prefer, "snapshot"].filter(Boolean).join(", "),
    },
    /** @param {Headers} responseHeaders @param {any} body */
    finish(responseHeaders, body) {
      const text = responseHeaders.get("X-Scalable-Snapshot");
      if (!text) return;

      const snapshot = { text, order };
      if (order > (latest?.order ?? 0)) latest = snapshot;
      mark(body, snapshot, MARKED_DEPTH);
      for (const receiver of receivers) receiver(snapshot);
    },
  };
}

/** What the user of one dialog has seen. */
export class Precondition {
  #seen;
  /** @type {Snapshot|undefined} */
  #settled;
  #beforePreview;

  /** @param {{seen?: any, seenUnlessPreviewed?: any}} options See `Action` in forms.js. */
  constructor({ seen, seenUnlessPreviewed }) {
    this.#seen = typeof seen === "function" ? seen : () => seen;
    this.#beforePreview = snapshotOf(seenUnlessPreviewed) ?? latest;
  }

  get snapshot() {
    return snapshotOf(this.#seen()) ?? this.#settled ?? this.#beforePreview;
  }

  /**
   * Load a preview. Only the first one counts, because the user does not read all of it again after each edit.
   * @template Result @param {() => Promise<Result>} load
   */
  async preview(load) {
    let firstOrder = 0;
    /** @param {number} order */
    const listen = (order) => {
      firstOrder ||= order;
    };
    /** @param {Snapshot} snapshot */
    const receive = (snapshot) => {
      const isOfPreview = firstOrder > 0 && snapshot.order >= firstOrder;
      if (isOfPreview && snapshot.order < (this.#settled?.order ?? Infinity)) this.#settled = snapshot;
    };

    listeners.add(listen);
    receivers.add(receive);
    try {
      return await load();
    } finally {
      listeners.delete(listen);
      receivers.delete(receive);
    }
  }

  /** Make the changes of `send` depend on this. @template Result @param {() => Promise<Result>} send */
  async apply(send) {
    sending.add(this);
    try {
      return await send();
    } finally {
      sending.delete(this);
    }
  }

  /** The user has read a conflict, and still wants the change. @param {{fields: object}} error */
  accept(error) {
    this.#seen = () => error.fields;
  }
}

/**
 * Return whether the user may overrule an error. What is deleted or replaced needs a new dialog instead,
 * and a list of changes needs other old values.
 * @param {{code?: string, fields?: any}} error
 */
export const canOverrule = ({ code, fields }) =>
  code === "change_conflict" && !fields.gone && !("changeIndex" in fields) && Boolean(snapshotOf(fields));
