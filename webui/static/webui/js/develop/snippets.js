/** Runnable examples for a topic. The browser tests execute them. */

import { api, codeSample, encodeName, h, rootUrl } from "../kit/index.js";
import { binaryUrl, CHOOSE_SUBSCRIPTION, PULSAR_LANGUAGES, pulsarSnippets } from "./pulsar_snippets.js";
import { pythonSnippets } from "./python_snippets.js";

export const languages = () => ({
  python: "Python",
  cli: "CLI",
  curl: "curl",
  javascript: "JavaScript",
  ...(binaryUrl() && PULSAR_LANGUAGES),
});
export const serverUrl = () => rootUrl("").replace(/\/$/, "");

const setUp = () => `export SCALABLE_URL=${serverUrl()}\nexport SCALABLE_TOKEN=YOUR_TOKEN`;
const quote = JSON.stringify;

/** Show an object of titles and code. */
export const snippetBlocks = (snippets) =>
  Object.entries(snippets).map(([title, code]) => [h("h3", {}, title), codeSample(code, title)]);

export const watchCommand = (topic) => api.cliCommand(["topics", "watch", topic]);

export const watchScript = (topic) => `\
const socket = new WebSocket(
  ${quote(rootUrl(`ws/v2/scalable/lookup/${encodeName(topic)}`).replace(/^http/, "ws"))},
  ["scalable.v1", \`bearer.\${process.env.SCALABLE_TOKEN}\`],
);
socket.onopen = () => socket.send(JSON.stringify({ type: "hello", protocol: 3 }));
socket.onmessage = ({ data }) => {
  // A snapshot has all segments. A delta has those that changed.
  const frame = JSON.parse(data);
  if (frame.segments) console.log(frame.type, frame.epoch, frame.segments);
};`;

/**
 * Return the titles and code of the examples for each of `languages()`.
 * With a schema, an example sends nothing until the user has replaced YOUR_VALUE.
 * @param {string} topic @param {?string} schemaType Null if the topic's consumers can read any text.
 */
export function connectSnippets(topic, schemaType) {
  const isTyped = schemaType !== null;
  const path = api.path("scalable", topic, "messages");
  const install = `\
pip install "/path/to/scalable-topics${isTyped ? "[schemas]" : ""}"    # a checkout; the project is not on PyPI
${setUp()}
${CHOOSE_SUBSCRIPTION}`;
  const cliValue = isTyped ? "YOUR_VALUE" : "Hello from the CLI";
  const decode = isTyped ? ["--decode"] : [];
  const browse = ["messages", "browse", topic, "--newest", "-n", 10];

  return {
    ...pulsarSnippets(topic, { isTyped }),
    python: { "Set up": install, ...pythonSnippets(topic, schemaType) },
    cli: {
      "Set up": install,
      Produce: api.cliCommand(["produce", topic, "--key", "customer-1", "--message", cliValue]),
      Consume: `${api.cliCommand(["consume", topic, "-n", 1, "--ack", ...decode])} -s "$SUBSCRIPTION"`,
      "Read without a subscription": api.cliCommand([...browse, ...decode]),
    },
    curl: {
      "Set up": setUp(),
      Produce: api.curlCommand({
        method: "POST",
        path,
        bodyText: `{"key": "customer-1", "value": ${isTyped ? 'YOUR_VALUE, "encode": true' : '"Hello from curl"'}}`,
      }),
      "Read without a subscription": api.curlCommand({
        path,
        query: { order: "newest", count: 10, decode: isTyped || null },
      }),
    },
    javascript: {
      "Set up": `# Run the examples as .mjs files with Node.js 26 or later.\n# For a web page, add its origin to SCALABLE_CORS_ORIGINS on the server.\n${setUp()}`,
      "Produce and read": `\
const url = ${quote(api.url(path))};
const headers = { Authorization: \`Bearer \${process.env.SCALABLE_TOKEN}\`, "Content-Type": "application/json" };

const body = JSON.stringify({ key: "customer-1", value: ${isTyped ? "YOUR_VALUE, encode: true" : '"Hello from JavaScript"'} });
const sent = await fetch(url, { method: "POST", headers, body });
if (!sent.ok) throw new Error(await sent.text());

const page = await fetch(\`\${url}?order=newest&count=10${isTyped ? "&decode=true" : ""}\`, { headers });
console.log(await page.json());`,
      "Watch splits and merges": watchScript(topic),
    },
  };
}
