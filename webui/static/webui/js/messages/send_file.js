/**
 * Send a file to the API. Only XMLHttpRequest tells how much of a body is sent.
 *
 * @typedef {Api.UploadProgress | {phase: "sending", messages: number, ratio: number}} Progress
 */

import { api } from "../kit/index.js";

/** The server reports twice a second, but a gateway may hold the lines back. */
const SILENCE_MS = 300_000;

/**
 * Return the result of an upload. Throws ApiError, whose status is 0 after an abort too.
 * @param {Api.Request} request
 * @param {{signal: AbortSignal, onProgress: (progress: Progress) => void}} options
 * @returns {Promise<Api.Upload>}
 */
export async function sendFile({ path, query, file }, { signal, onProgress }) {
  const request = new XMLHttpRequest();
  request.open("PUT", api.url(path, { ...query, progress: true }));
  request.setRequestHeader("Content-Type", "application/octet-stream");
  request.setRequestHeader("X-CSRFToken", api.csrfToken());

  let silence = setTimeout(() => request.abort(), SILENCE_MS);
  /** @param {Progress} progress */
  function report(progress) {
    clearTimeout(silence);
    silence = setTimeout(() => request.abort(), SILENCE_MS);
    onProgress(progress);
  }
  request.upload.onprogress = ({ loaded, total }) =>
    report({ phase: "sending", messages: 0, ratio: loaded / (total || 1) });
  request.onprogress = () => {
    const line = parseLastLine(request.responseText);
    if (line?.phase) report(line);
  };

  await new Promise((resolve) => {
    request.onloadend = resolve;
    signal.addEventListener("abort", () => request.abort());
    request.send(file);
  });
  clearTimeout(silence);
  return readResult(request);
}

/** @param {XMLHttpRequest} request @returns {Api.Upload} */
function readResult(request) {
  const content = parseLastLine(`${request.responseText}\n`);
  const isFromServer = request.status === 200 && request.getResponseHeader("Content-Type")?.includes("json");
  if (request.status === 0 || (isFromServer && (!content || content.phase))) {
    throw new api.ApiError(0, { reason: "The server did not respond." });
  }

  const headers = new Headers();
  for (const name of ["Content-Type", "X-Request-Id"]) {
    const value = request.getResponseHeader(name);
    if (value) headers.set(name, value);
  }
  api.checkResponse("PUT", new Response(null, { status: request.status, headers }), content);

  // After the first line of progress, the status can no longer show an error.
  if (content.code) throw new api.ApiError(request.status, content);
  return content;
}

/** Return the last complete line, or null if it is not JSON. @param {string} text @returns {any} */
function parseLastLine(text) {
  const complete = text.slice(0, text.lastIndexOf("\n") + 1).trimEnd();
  try {
    return JSON.parse(complete.slice(complete.lastIndexOf("\n") + 1));
  } catch {
    return null;
  }
}
