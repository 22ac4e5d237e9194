import assert from "node:assert/strict";
import { test } from "node:test";
import { hasInvalidFilter, readFilters } from "../../../webui/static/webui/js/pages/filters.js";
import { stubPage } from "../page.js";

stubPage();

function typeProperty(property) {
  location.search = String(new URLSearchParams({ property }));
  return readFilters(["property"]).property;
}

test("a property filter may have spaces and several conditions", () => {
  assert.deepEqual(typeProperty(" team = sales "), ["team=sales"]);
  assert.deepEqual(typeProperty("team=sales, env=prod,"), ["team=sales", "env=prod"]);
  assert.deepEqual(typeProperty("tags=a,b, env=prod"), ["tags=a,b", "env=prod"]);
  assert.deepEqual(typeProperty("owner=cn=ada,dc=acme"), ["owner=cn=ada,dc=acme"]);
  assert.deepEqual(typeProperty(" "), []);
  assert.equal(hasInvalidFilter(), false);
});

test("a property filter without a key or a value is invalid, not ignored", () => {
  for (const text of ["team", "team:sales", "team= ", "=sales", "team=sales, env="]) {
    typeProperty(text);
    assert.equal(hasInvalidFilter(), true, text);
  }
});
