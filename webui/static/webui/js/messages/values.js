/** Display untrusted keys and values. */

import { h, pill } from "../kit/index.js";

// Control and formatting characters can hide or reorder text.
// Joiners stay, because emoji and several scripts need them.
const INVISIBLE = /(?![\n\t\u200c\u200d])[\p{Cc}\p{Cf}\p{Zl}\p{Zp}]/gu;
const PREVIEW_CHARACTERS = 200;
const BYTES_PER_ROW = 16;
const CARRIAGE_RETURN_SYMBOL = 0x240d;

const hex = (value, digits) => value.toString(16).padStart(digits, "0");
const hexBytes = (bytes) => Array.from(bytes, (byte) => hex(byte, 2)).join(" ");

/** @param {Api.MessageId & {pulsarId?: string, maskedId?: string}} id */
export const messageId = ({ segmentId, offset, pulsarId = null, maskedId = null }) =>
  maskedId ?? `${segmentId}:${pulsarId ?? offset}`;
/** @param {Partial<Api.BrowsedMessage>} message */
export const isBinary = (message) => "valueBase64" in message;

/** Replace invisible characters with their JSON escapes. */
export const visible = (text) =>
  text.replace(INVISIBLE, (match) =>
    match
      .split("")
      .map((unit) => `\\u${hex(unit.charCodeAt(0), 4)}`)
      .join(""),
  );

/**
 * Return the `text` for a textarea, which cannot hold carriage returns, and a function that restores them.
 * If the line ends differ, a `symbol` that is not in the value stands for each carriage return.
 * @returns {{text: string, symbol?: string, restore: (text: string) => string}}
 */
export function editable(value) {
  if (!value.includes("\r")) return { text: value, restore: (text) => text };
  if (!/\r(?!\n)|(?<!\r)\n/.test(value))
    return { text: value.replaceAll("\r", ""), restore: (text) => text.replaceAll("\n", "\r\n") };
  const used = new Set(value);
  let code = CARRIAGE_RETURN_SYMBOL;
  while (used.has(String.fromCodePoint(code)) || !String.fromCodePoint(code).isWellFormed()) code++;
  const symbol = String.fromCodePoint(code);
  return { text: value.replaceAll("\r", symbol), symbol, restore: (text) => text.replaceAll(symbol, "\r") };
}

/** @param {Partial<Api.BrowsedMessage>} message */
export function valueBytes(message) {
  return isBinary(message)
    ? Uint8Array.from(atob(message.valueBase64), (byte) => byte.charCodeAt(0))
    : new TextEncoder().encode(message.value ?? "");
}

/** One line of text. Null and empty text get a label, which no content can imitate. */
export function textPreview(text, nullLabel = "null", maxCharacters = PREVIEW_CHARACTERS) {
  if (!text) return pill(text === null ? nullLabel : "empty");
  return h(
    "bdi",
    { class: "mono" },
    visible(text.slice(0, maxCharacters)),
    text.length > maxCharacters && "…",
  );
}

/** @param {Api.BrowsedMessage} message */
const firstBytes = ({ valueBase64 }) => valueBytes({ valueBase64: valueBase64.slice(0, PREVIEW_CHARACTERS) });

/** @param {Api.BrowsedMessage} message */
export function valuePreview(message) {
  if (message.decoded) return textPreview(message.decoded);
  if (message.encrypted) return pill("encrypted", "warning");
  return isBinary(message)
    ? [pill("binary", "accent"), " ", textPreview(hexBytes(firstBytes(message)))]
    : textPreview(message.value);
}

export function hexDump(bytes) {
  const lines = [];
  for (let start = 0; start < bytes.length; start += BYTES_PER_ROW) {
    const row = bytes.subarray(start, start + BYTES_PER_ROW);
    lines.push(
      `${hex(start, 8)}  ${hexBytes(row).padEnd(3 * BYTES_PER_ROW)} ${String.fromCharCode(...row).replace(/[^ -~]/g, ".")}`,
    );
  }
  return lines.join("\n");
}
