// npm's oidc-provider at https://id.example.com, with the public client `mesh`: provider.mjs CERT KEY REDIRECT_ADDRESS
// Sites use the client `mesh-web` with the secret `web-secret`. $ISSUER and $LOGIN_URL replace the addresses.
// The client `wiki` is that of application.py.
// Its form accepts any password. Addresses and groups are only in userinfo, which is this provider's default.
import fs from 'node:fs';
import https from 'node:https';
import Provider from '/usr/local/lib/mesh-tests/node_modules/oidc-provider/lib/index.js';

const [cert, key, redirectAddress] = process.argv.slice(2);
const { ISSUER = 'https://id.example.com', LOGIN_URL = 'https://proxy.example.com' } = process.env;
const groups = { bob: ['engineering', 'platform-ops'], carol: ['finance'] };

const provider = new Provider(ISSUER, {
  clients: [
    {
      client_id: 'mesh',
      application_type: 'native',
      token_endpoint_auth_method: 'none',
      redirect_uris: [redirectAddress],
      grant_types: ['authorization_code', 'urn:ietf:params:oauth:grant-type:device_code'],
    },
    { client_id: 'mesh-web', client_secret: 'web-secret', redirect_uris: [`${LOGIN_URL}/.well-known/mesh/callback`] },
    { client_id: 'wiki', client_secret: 'wiki-secret', redirect_uris: ['https://wiki.example.com/login/callback'] },
  ],
  features: { deviceFlow: { enabled: true } },
  claims: { email: ['email', 'email_verified'], profile: ['groups'] },
  findAccount: (_, name) => ({
    accountId: name,
    claims: () => ({ sub: name, email: `${name}@example.com`, email_verified: true, groups: groups[name] }),
  }),
});
const { hostname, port } = new URL(ISSUER);
const server = https.createServer({ cert: fs.readFileSync(cert), key: fs.readFileSync(key) }, provider.callback());
server.listen(port || 443, hostname === 'localhost' ? '127.0.0.1' : undefined);
