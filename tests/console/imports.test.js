import assert from "node:assert/strict";
import { globSync, readFileSync } from "node:fs";
import { test } from "node:test";
import { fileURLToPath } from "node:url";

const MODULES = new URL("../../webui/static/webui/js/", import.meta.url);

/** The bundle's entry starts a page, and so does every module that exports nothing. */
const isShared = (path) =>
  path !== "console.js" && /^export /m.test(readFileSync(new URL(path, MODULES), "utf8"));

test("shared modules can be imported without a page", async () => {
  const paths = globSync("**/*.js", { cwd: fileURLToPath(MODULES) }).filter(isShared);
  assert.ok(paths.includes("kit/forms.js"));

  const failures = [];
  for (const path of paths)
    await import(new URL(path, MODULES)).catch((error) => failures.push(`${path}: ${error.message}`));

  assert.deepEqual(failures, []);
});
