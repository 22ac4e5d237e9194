/** Open the WebSocket of a topic's watch. The page's first script does so too, so this imports little. */

import { encodeName, rootUrl } from "../kit/url.js";

const HELLO = { type: "hello", protocol: 3, client: "console reads-gzip", detail: "full" };

/** @param {string} name */
export function openWatchSocket(name) {
  const url = rootUrl(`ws/v2/scalable/lookup/${encodeName(name)}`).replace(/^http/, "ws");
  const socket = new WebSocket(url, ["scalable.v1"]);
  socket.binaryType = "arraybuffer";
  socket.addEventListener("open", () => socket.send(JSON.stringify(HELLO)));
  return socket;
}

/** A large frame arrives compressed. @param {string|ArrayBuffer} data */
export async function parseFrame(data) {
  if (typeof data === "string") return JSON.parse(data);
  return new Response(new Response(data).body?.pipeThrough(new DecompressionStream("gzip"))).json();
}
