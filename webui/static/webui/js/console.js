/** The entry of the bundle. It holds every page, but a module runs only when it is imported. */

import * as kit from "./kit/index.js";

/** For the browser's developer tools, and for tests. */
export { kit };

const { module } = kit.byId("bundle").dataset;

import("./shell/main.js");
if (kit.config.topic) {
  import("./topic/header.js");
  if (module) import(`./topic/${module}.js`);
} else {
  import(`./pages/${module}.js`);
}
