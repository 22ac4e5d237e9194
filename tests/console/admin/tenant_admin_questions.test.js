import assert from "node:assert/strict";
import { test } from "node:test";
import { questionRoles } from "../../../webui/static/webui/js/admin/role_questions.js";
import { stubPage, stubServer } from "../page.js";

const grants = [{ scope: "acme", permissions: ["admin"] }];
stubPage({ identity: { role: "user:grace", superuser: false, grants } });
stubServer((url) =>
  url.pathname === "/admin/v2/tenants/acme/permissions"
    ? { "user:ada": ["read"], "orders-app": ["produce"] }
    : new Response(null, { status: 403 }),
);

test("a tenant's admin is asked about a role that resembles a user of the tenant", async () => {
  for (const role of ["ada", "user:adda"])
    assert.match(await questionRoles([role]), /Did you mean user:ada\?/);
  assert.match(await questionRoles(["grace"]), /Did you mean user:grace\?/);
});

test("a tenant's admin is not told whether another user exists", async () => {
  assert.equal(await questionRoles(["user:ada", "user:linus", "orders-app"]), null);
});
