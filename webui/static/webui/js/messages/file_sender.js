/** Publish a file's messages in order. After an error, `send` continues without storing any message twice. */

import { api, format } from "../kit/index.js";
import { topic } from "../topic/store.js";
import { ExportedSchemas } from "./exported_schemas.js";
import { FileError, readMessages } from "./file_formats.js";

const MAX_BATCH_MESSAGES = 1000;
const MAX_BATCH_CHARACTERS = 1_000_000;
const INVALID_STATUSES = new Set([400, 413]);

// `crypto.randomUUID` is unavailable over plain HTTP.
const newBatch = (messages) => ({
  messages,
  idempotencyKey: crypto.getRandomValues(new Uint32Array(4)).join("-"),
});

export class FileSender {
  #batches = null;
  #pending = [];
  #schemas = new ExportedSchemas();
  total = 0;
  sent = 0;

  /** @param {{file: File, fileFormat: string, keyField: string, firstLine: number}} options */
  constructor(options) {
    this.options = options;
    this.nextLine = options.firstLine;
  }

  get summary() {
    return `Sent ${format.number(this.sent)} of ${format.count(this.total, "message")}.`;
  }

  /**
   * Check the whole file, and then send it.
   * Returns false if `isCancelled` stopped it. Throws FileError or ApiError.
   */
  async send({ onProgress, isCancelled }) {
    if (!this.#batches) {
      this.total = 0;
      for await (const messages of readBatches(this.options)) {
        if (isCancelled()) return false;
        this.total += messages.length;
        onProgress(`Checked ${format.count(this.total, "message")}…`);
      }
      if (this.total === 0) throw new FileError("The file has no messages to send.");
      this.#batches = readBatches(this.options);
    }
    while (this.sent < this.total) {
      if (isCancelled()) return false;
      onProgress(this.summary, this.sent / this.total);
      if (this.#pending.length === 0) {
        const { value: messages } = await this.#batches.next();
        if (!messages) throw new FileError("The file has changed. Choose it again.");
        this.#pending.push(newBatch(messages));
      }
      await this.#sendNext();
    }
    return true;
  }

  async #sendNext() {
    const { messages, idempotencyKey } = this.#pending[0];
    const items = [];
    for (const message of messages) items.push(await this.#toJson(message));

    try {
      await api.send({
        method: "POST",
        path: topic.path("messages"),
        bodyText: `[${items.join(",")}]`,
        headers: { "Idempotency-Key": idempotencyKey },
      });
    } catch (error) {
      // This code means that an earlier attempt stored the batch.
      if (error.code !== "idempotency_response_lost") return this.#recover(error, messages);
    }
    this.#pending.shift();
    this.sent += messages.length;
    this.nextLine = messages.at(-1).line + 1;
  }

  async #toJson({ line, key, value, exported }) {
    if (!exported) return JSON.stringify({ key, value, encode: true });

    try {
      const schemaFields = JSON.stringify(await this.#schemas.resolve(exported));
      return `{${exported.content},${schemaFields.slice(1)}`;
    } catch (error) {
      if (!(error instanceof api.ApiError) || error.isTransient) throw error;
      throw new FileError(`The schema of line ${line} was rejected: ${error.reason}`);
    }
  }

  #recover(error, messages) {
    if (!INVALID_STATUSES.has(error.status)) throw error;
    const [{ unit, line }] = messages;
    if (messages.length === 1) throw new FileError(`${unit} ${line} was rejected: ${error.reason}`);
    // A rejected request stores nothing, so halving it finds the bad line.
    const middle = Math.floor(messages.length / 2);
    this.#pending.splice(0, 1, newBatch(messages.slice(0, middle)), newBatch(messages.slice(middle)));
  }
}

async function* readBatches(options) {
  let [batch, length] = [[], 0];
  for await (const message of readMessages(options)) {
    if (message.line < options.firstLine) continue;
    batch.push(message);
    length += (message.exported?.content ?? message.value).length;
    if (batch.length < MAX_BATCH_MESSAGES && length < MAX_BATCH_CHARACTERS) continue;
    yield batch;
    [batch, length] = [[], 0];
  }
  if (batch.length > 0) yield batch;
}
