/** Run oidc-provider with the configuration in a JSON file. The working directory has the package. */

import { generateKeyPairSync, randomUUID } from "node:crypto";
import { readFileSync } from "node:fs";
import { createServer } from "node:http";
import { createRequire } from "node:module";
import { argv, cwd } from "node:process";
import { text } from "node:stream/consumers";

const { default: Provider } = createRequire(`${cwd()}/`)("oidc-provider");
const read = () => JSON.parse(readFileSync(argv[2], "utf8"));
const { issuer, clients, tokenSeconds } = read();
const { privateKey } = generateKeyPairSync("rsa", { modulusLength: 2048 });

const provider = new Provider(issuer, {
  clients,
  jwks: { keys: [{ ...privateKey.export({ format: "jwk" }), kid: randomUUID() }] },
  claims: { openid: ["sub"], email: ["email"], profile: ["preferred_username", "groups"] },
  ttl: { ClientCredentials: tokenSeconds },
  pkce: { required: () => true },
  features: {
    // The built-in login page loads fonts from the internet.
    devInteractions: { enabled: false },
    clientCredentials: { enabled: true },
    resourceIndicators: {
      enabled: true,
      // Pulsar's clients name the resource in `audience`.
      defaultResource: ({ oidc }, _, granted) => oidc.body?.audience ?? granted,
      getResourceServerInfo: (_, audience) => ({ audience, scope: "", accessTokenFormat: "jwt" }),
    },
  },
  findAccount: (_, sub) => ({ accountId: sub, claims: () => ({ sub, ...read().accounts[sub] }) }),
  extraTokenClaims: (_, token) => read().accounts[token.clientId],
  async loadExistingGrant({ oidc }) {
    const grant = new provider.Grant({ clientId: oidc.client.clientId, accountId: oidc.session.accountId });
    grant.addOIDCScope("openid email profile");
    await grant.save();
    return grant;
  },
});

async function logIn(request, response) {
  if (request.method === "GET") {
    response.setHeader("Content-Type", "text/html");
    return response.end('<form method="post"><input name="account"><button>Continue</button></form>');
  }
  const accountId = new URLSearchParams(await text(request)).get("account");
  const result = accountId in read().accounts ? { login: { accountId } } : { error: "access_denied" };
  return provider.interactionFinished(request, response, result);
}

const serve = provider.callback();
let keyDownloads = 0;
createServer((request, response) => {
  if (request.url === "/jwks") keyDownloads++;
  if (request.url === "/key-downloads") return response.end(String(keyDownloads));
  return (request.url.startsWith("/interaction/") ? logIn : serve)(request, response);
}).listen(new URL(issuer).port, "127.0.0.1");
