// Reads the security settings from the environment, which logins.py describes.
const fs = require('fs')
const https = require('https')
const { json } = require('stream/consumers')

const { LOGIN_MECHANISM: mechanism, LOGIN_USER: username, LOGIN_PASSWORD: password } = process.env
const read = (name) => fs.readFileSync(`${process.env.LOGIN_CERTS}/${name}`)

async function oauthBearerProvider() {
  const options = { method: 'POST', auth: `${username}:${password}`, ca: read('ca.crt') }
  const response = await new Promise((resolve, reject) =>
    https.request(process.env.LOGIN_TOKEN_URL, options, resolve).on('error', reject).end('grant_type=client_credentials'),
  )
  return { value: (await json(response)).access_token }
}

if (mechanism === 'SSL') {
  module.exports = { ssl: { ca: read('ca.crt'), cert: read('client.crt'), key: read('client.key') } }
} else if (mechanism) {
  module.exports = { ssl: { ca: read('ca.crt') }, sasl: { mechanism, username, password, oauthBearerProvider } }
}
