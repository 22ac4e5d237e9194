/** Write CSV files that are safe to open in a spreadsheet. */

const FORMULA = /^(\s*[=+\-@\uff1d\uff0b\uff0d\uff20]|[\t\r\n])/;
const NEGATIVE_NUMBER = /^-(\d+([.,]\d+)?|\.\d+)(e[+-]?\d+)?$/i;

/** Quote a cell, and keep a spreadsheet from running untrusted text as a formula. */
function csvCell(value) {
  const text = String(value ?? "");
  const guard = FORMULA.test(text) && !NEGATIVE_NUMBER.test(text) ? "'" : "";
  return `"${guard}${text.replaceAll('"', '""')}"`;
}

export const csvLine = (cells) => `${cells.map(csvCell).join(",")}\r\n`;

/** Return a file's first line. Without the byte order mark, Excel does not read the file as UTF-8. */
export const csvHead = (headings) => `\ufeff${csvLine(headings)}`;

/**
 * Return a file with a line for each row. `fields` maps each heading to the function that returns its value.
 * @param {any[]} rows @param {Record<string, (row: any) => any>} fields
 */
export function toCsv(rows, fields) {
  const readers = Object.values(fields);
  const lines = rows.map((row) => csvLine(readers.map((read) => read(row))));
  return csvHead(Object.keys(fields)) + lines.join("");
}
