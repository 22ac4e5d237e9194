/**
 * The first script of a page. It requests the page's main data while the styles and the bundle still load.
 * The page's own requests for the same URLs then get these responses. See `kit/early.js`.
 */

import "./theme.js";
import { requestEarly, watchEarly } from "../kit/early.js";
import { can, config } from "../kit/session.js";
import { encodeName, rootUrl } from "../kit/url.js";
import { openWatchSocket } from "../topic/watch_socket.js";

const { namespace, topic } = config;
const query = new URLSearchParams(location.search);

/** @param {string} path @param {object} [query] */
const request = (path, query) => requestEarly(rootUrl(`admin/v2/${path}`, query));
/** Return whether the link leaves the page's requests as they are by default. @param {string[]} harmless */
const isDefaultView = (...harmless) =>
  [...query.keys()].every((name) => ["namespace", "tz", ...harmless].includes(name));

function startOverview() {
  request("scalable-stats", { namespace });
  request("scalable-problems", { namespace, limit: 1000 });
  if (isDefaultView()) request("scalable-stats/history", { windowSeconds: 3600, namespace });

  const link = Object.assign(document.createElement("link"), { rel: "preload", as: "script" });
  document.head.append(Object.assign(link, { href: config.chartLibrary }));
}

/** @param {string} topic */
function startTab(topic) {
  const path = `scalable/${encodeName(topic)}`;

  if (config.module === "overview") watchEarly(openWatchSocket(topic));
  if (config.module === "overview" || config.module === "subscriptions") request(`${path}/stats/summary`);
  if (config.module !== "messages" || !isDefaultView("range")) return;

  const newest = { order: "newest", count: 50 };
  if (can("read")) request(`${path}/messages`, { maxValueBytes: 4096, decode: true, ...newest });
  else if (can("inspect")) request(`${path}/maskedMessages`, newest);
}

function start() {
  if (topic) startTab(topic);
  else if (config.module === "overview") startOverview();
  else if (config.module === "topics" && isDefaultView("range"))
    request("scalable-topics", { namespace, limit: 25, offset: 0, sort: "name", descending: false });
}

// A browser may render a page that the user never sees, and reading messages is audited.
if (!(/** @type {any} */ (document).prerendering)) start();
