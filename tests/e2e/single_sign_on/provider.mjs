// usage: node provider.mjs FOLDER PORT REDIRECT_ADDRESS      FOLDER is where npm has installed oidc-provider
import { pathToFileURL } from 'node:url'

const [folder, port, address] = process.argv.slice(2)
const { default: Provider } = await import(pathToFileURL(`${folder}/node_modules/oidc-provider/lib/index.js`))
const claims = (sub) => ({ sub, email: `${sub}@example.org`, email_verified: true, groups: ['mailers'] })

new Provider(`http://127.0.0.1:${port}`, {
  claims: { openid: ['sub'], email: ['email', 'email_verified'], groups: ['groups'] },
  clients: [{
    client_id: 'raftq-web', token_endpoint_auth_method: 'none', redirect_uris: [address],
    grant_types: ['authorization_code', 'refresh_token'],
  }],
  features: { claimsParameter: { enabled: true } }, // the ID token has only claims that are asked for by name
  findAccount: (_, accountId) => ({ accountId, claims: () => claims(accountId) }),
  issueRefreshToken: () => true,
  ttl: { IdToken: 2 },
}).listen(port, '127.0.0.1')
