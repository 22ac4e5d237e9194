// Close codes after which reconnecting cannot help. See docs/reference/websocket.md.
const FINAL_CODES = new Set([4400, 4401, 4403, 4404, 4410, 4426]);

/**
 * Call `onChange({epoch, segments})` with a topic's layout and after each change. Returns a stop function.
 */
export function watchTopology({ url, topic, token, onChange, onError }) {
  const address = `${url.replace(/^http/, "ws").replace(/\/$/, "")}/ws/v2/scalable/lookup/${topic}`;
  const segments = new Map();
  let socket;
  let timer;
  let failures = 0;

  function connect() {
    // A browser cannot set headers on a WebSocket, so the token travels as a subprotocol.
    socket = new WebSocket(address, ["scalable.v1", `bearer.${token.trim()}`]);
    socket.onopen = () => socket.send(JSON.stringify({ type: "hello", protocol: 3 }));
    socket.onmessage = ({ data }) => apply(JSON.parse(data));
    socket.onclose = ({ code, reason }) => {
      // The browser hides the reason for a rejected handshake.
      onError(`Disconnected: ${reason || "check the server, the token and SCALABLE_CORS_ORIGINS"}`);
      if (!FINAL_CODES.has(code)) {
        timer = setTimeout(connect, Math.min(500 * 2 ** failures++, 15_000) * (1 + Math.random()));
      }
    };
  }

  function apply(frame) {
    if (frame.type === "snapshot") segments.clear();
    else if (frame.type !== "delta") return;
    failures = 0;
    for (const segment of frame.segments) segments.set(segment.segmentId, segment);
    for (const segmentId of frame.removed ?? []) segments.delete(segmentId);
    onChange({ epoch: frame.epoch, segments: [...segments.values()] });
  }

  connect();
  return () => {
    clearTimeout(timer);
    socket.onclose = null;
    socket.close();
  };
}
