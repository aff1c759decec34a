// An OpenID Connect provider on loopback. Arguments: the folder with node_modules, then the
// dashboards' URLs. It prints its own URL. A login name such as ann+team-red has that group.
import { generateKeyPairSync } from "node:crypto";
import { once } from "node:events";
import { createServer } from "node:http";
import { createRequire } from "node:module";
import { pathToFileURL } from "node:url";

const [modules, ...dashboards] = process.argv.slice(2);
const { default: Provider } = await import(pathToFileURL(createRequire(`${modules}/`).resolve("oidc-provider")));

const server = createServer().listen(0, "127.0.0.1");
await once(server, "listening");
const url = `http://127.0.0.1:${server.address().port}`;

const provider = new Provider(url, {
  clients: [
    {
      client_id: "tocsin",
      application_type: "native",
      token_endpoint_auth_method: "none",
      grant_types: ["authorization_code", "urn:ietf:params:oauth:grant-type:device_code"],
      redirect_uris: ["http://127.0.0.1/callback", ...dashboards.map((each) => `${each}/login/callback`)],
    },
    ...["basic", "post"].map((method) => ({
      client_id: `jobs:${method}`,
      client_secret: "a secret: 100% +/&=",
      token_endpoint_auth_method: `client_secret_${method}`,
      grant_types: ["client_credentials"],
      response_types: [],
    })),
  ],
  scopes: ["openid", "offline_access", "read", "write"],
  jwks: { keys: [generateKeyPairSync("rsa", { modulusLength: 2048 }).privateKey.export({ format: "jwk" })] },
  features: {
    deviceFlow: { enabled: true },
    clientCredentials: { enabled: true },
    introspection: { enabled: true },
    revocation: { enabled: true },
  },
  claims: { email: ["email"], profile: ["groups"] },
  findAccount(_, sub) {
    const [name, ...groups] = sub.split("+");
    return { accountId: sub, claims: () => ({ sub, email: `${name}@example.com`, groups }) };
  },
});
// Its pages would load a web font and an icon.
provider.use(async (context, next) => {
  if (context.path === "/favicon.ico") context.status = 204;
  else await next();
  if (typeof context.body === "string") context.body = context.body.replace(/@import url\(.*?\);/g, "");
});
server.on("request", provider.callback());
console.log(`listening at ${url}`);
