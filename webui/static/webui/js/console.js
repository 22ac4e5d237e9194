/** The entry of the bundle. It holds every page, but a module runs only when it is imported. */

import * as kit from "./kit/index.js";

/** For the browser's developer tools, and for tests. */
export { kit };

function start() {
  const { module, topic } = kit.config;

  import("./shell/main.js");
  if (!topic) return import(`./pages/${module}.js`);

  import("./topic/header.js");
  return module && import(`./topic/${module}.js`);
}

// A browser may render a page that the user never sees, and reading messages is audited.
if (/** @type {any} */ (document).prerendering) document.addEventListener("prerenderingchange", start);
else start();
