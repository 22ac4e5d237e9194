/** Runnable examples for a topic. The browser tests execute them. */

import { api, codeSample, encodeName, h, rootUrl } from "../kit/index.js";
import { binaryUrl, PULSAR_LANGUAGES, pulsarSnippets } from "./pulsar_snippets.js";

export const LANGUAGES = {
  python: "Python",
  cli: "CLI",
  curl: "curl",
  javascript: "JavaScript",
  ...(binaryUrl && PULSAR_LANGUAGES),
};
export const serverUrl = rootUrl("").replace(/\/$/, "");

const SETUP = `export SCALABLE_URL=${serverUrl}\nexport SCALABLE_TOKEN=YOUR_TOKEN`;
const INSTALL = `pip install /path/to/scalable-topics    # a checkout; the project is not on PyPI\n${SETUP}`;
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

/** Return the titles and code of the examples for each of `LANGUAGES`. */
export function connectSnippets(topic) {
  const path = api.path("scalable", topic, "messages");
  return {
    ...pulsarSnippets(topic),
    python: {
      "Set up": INSTALL,
      Produce: `\
from scalable.client import Producer

with Producer(topic=${quote(topic)}) as producer:
    producer.send("customer-1", "Hello from Python")`,
      Consume: `\
from scalable.client import StreamConsumer

with StreamConsumer(topic=${quote(topic)}, subscription="my-app") as consumer:
    message = consumer.receive(timeout_seconds=30)
    print(message.key, message.value)
    consumer.acknowledge(message)`,
    },
    cli: {
      "Set up": INSTALL,
      Produce: api.cliCommand(["produce", topic, "--key", "customer-1", "--message", "Hello from the CLI"]),
      Consume: api.cliCommand(["consume", topic, "-s", "my-shell", "-n", 1]),
      "Read without a subscription": api.cliCommand(["messages", "browse", topic, "--newest", "-n", 10]),
    },
    curl: {
      "Set up": SETUP,
      Produce: api.curlCommand({
        method: "POST",
        path,
        body: { key: "customer-1", value: "Hello from curl" },
      }),
      "Read without a subscription": api.curlCommand({ path, query: { order: "newest", count: 10 } }),
    },
    javascript: {
      "Set up": `# Run the examples as .mjs files with Node.js 22 or later.\n# For a web page, add its origin to SCALABLE_CORS_ORIGINS on the server.\n${SETUP}`,
      "Produce and read": `\
const url = ${quote(api.url(path))};
const headers = { Authorization: \`Bearer \${process.env.SCALABLE_TOKEN}\`, "Content-Type": "application/json" };

const body = JSON.stringify({ key: "customer-1", value: "Hello from JavaScript" });
const sent = await fetch(url, { method: "POST", headers, body });
if (!sent.ok) throw new Error(await sent.text());

const page = await fetch(\`\${url}?order=newest&count=10\`, { headers });
console.log(await page.json());`,
      "Watch splits and merges": watchScript(topic),
    },
  };
}
