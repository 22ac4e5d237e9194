/**
 * Give the topic the schemas of an export, as `scalable-topics messages import` does.
 *
 * Each topic numbers its own schema versions. An export therefore has the `history` of its topic's versions,
 * and a message can get another number in this topic.
 */

import { api } from "../kit/index.js";
import { topic } from "../topic/store.js";

/** The most versions that the server imports at once. */
const MAX_IMPORTED_VERSIONS = 1000;

const sortedEntries = (properties) => Object.entries(properties ?? {}).sort();
const identify = ({ type, data, properties }) => JSON.stringify([type, data, sortedEntries(properties)]);
const readVersions = async () => (await api.get(api.path("schemas", topic.name, "history"))).versions;

export class ExportedSchemas {
  #history;
  /** This topic's version for each version of `#history`. */
  #numbers = new Map();
  /** Whether the topic had a schema before the upload. */
  #hadSchema;

  /**
   * Return the `schemaVersion` and `encode` with which to publish a message. Throws ApiError.
   * @param {import("./exports.js").ExportedMessage} message
   */
  async resolve({ history, schemaVersion, needsEncoding }) {
    this.#hadSchema ??= (await readVersions()).some((version) => !version.deleted);
    if (history && history !== this.#history) await this.#import(history);
    if (schemaVersion === null) return { encode: needsEncoding && this.#hadSchema };

    if (!this.#numbers.has(schemaVersion)) this.#numbers.set(schemaVersion, await this.#add(schemaVersion));
    return { schemaVersion: this.#numbers.get(schemaVersion), encode: needsEncoding };
  }

  /** Copy the history if this topic has none, and record the versions that both have. */
  async #import(history) {
    const isNew = (await readVersions()).length === 0;
    if (isNew && history.versions.length <= MAX_IMPORTED_VERSIONS) {
      try {
        await api.send({ method: "POST", path: api.path("schemas", topic.name, "history"), body: history });
      } catch (error) {
        if (error.code !== "schema_history_exists") throw error;
      }
    }

    const stored = await readVersions();
    this.#numbers.clear();
    for (const [index, exported] of history.versions.slice(0, stored.length).entries()) {
      if (identify(exported) === identify(stored[index]))
        this.#numbers.set(exported.version, stored[index].version);
    }
    this.#history = history;
  }

  /** Register a version, and return its number here. Without a definition, it keeps its number. */
  async #add(number) {
    const exported = this.#history?.versions.find(({ version }) => version === number);
    if (!exported) return (await api.get(api.path("schemas", topic.name, "schema", number))).version;

    const body = { type: exported.type, schema: exported.data, properties: exported.properties };
    let { deleted } = exported;
    if (this.#hadSchema) {
      // As the latest version, it would also apply to the topic's own producers. An incompatible schema is
      // registered normally, so that the server refuses it with a reason.
      const path = api.path("schemas", topic.name, "compatibility");
      deleted = (await api.send({ method: "POST", path, body })).compatibility;
    }

    const path = api.path("schemas", topic.name, "schema");
    return (await api.send({ method: "POST", path, query: { deleted }, body })).version.version;
  }
}
