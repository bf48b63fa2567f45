/** Enforces libpq's `require_auth` and `channel_binding=require`, which node-postgres does not implement. */
import type { Client } from 'pg'
import type { ConnectionParams } from './connection-parameters.ts'

/** The error code for a server whose authentication method the connection does not allow. */
export const METHOD_REFUSED = 'AUTH_METHOD_REFUSED'

/**
 * Connects the client. If the server requests an authentication method that the parameters forbid, closes the socket
 * before any password is sent. The caller must close the socket after any other error.
 *
 * @throws An error with the code {@link METHOD_REFUSED}, or the error of node-postgres.
 */
export async function authenticate(
  client: Client,
  { require_auth: allowed, channel_binding: binding }: ConnectionParams,
): Promise<void> {
  const { connection } = client
  let refusal: Error | undefined
  let isAuthenticated = false
  const checkMethod = (method: string, canBind = false) => {
    const request = method === 'none' ? 'did not complete an authentication' : `asks for ${method} authentication`
    const refuse = (reason: string) => {
      refusal ??= Object.assign(new Error(`the server ${request}${reason}`), { code: METHOD_REFUSED })
      connection.stream.destroy()
    }
    if (allowed && !isMethodAllowed(method, allowed)) refuse(`, but the connection has require_auth=${allowed}`)
    if (binding === 'require' && !canBind)
      refuse(' without channel binding, but the connection has channel_binding=require')
  }
  const onPasswordRequest = (method: string) => () => {
    checkMethod(method)
    isAuthenticated = true
  }
  // These listeners run before the listeners of node-postgres, which send the password.
  connection.on('authenticationCleartextPassword', onPasswordRequest('password'))
  connection.on('authenticationMD5Password', onPasswordRequest('md5'))
  connection.on('authenticationSASL', ({ mechanisms }: { mechanisms: string[] }) =>
    checkMethod('scram-sha-256', Boolean(client.ssl) && mechanisms.includes('SCRAM-SHA-256-PLUS')),
  )
  // Only this last message shows that the server knows the password. node-postgres verifies it, but does not require
  // it.
  connection.on('authenticationSASLFinal', () => {
    isAuthenticated = true
  })
  reportParserErrors(client)
  await client.connect().catch((error: unknown) => {
    throw refusal ?? error
  })
  if (!isAuthenticated) checkMethod('none')
  if (refusal) throw refusal
}

function isMethodAllowed(method: string, allowed: string): boolean {
  const list = allowed.split(',')
  return allowed.startsWith('!') ? !list.includes(`!${method}`) : list.includes(method)
}

/**
 * Turns an exception in the protocol parser, as after a request for GSSAPI, into an error of the session. It would end
 * the process.
 */
function reportParserErrors({ connection }: Client): void {
  const internals = connection as unknown as { attachListeners(stream: Pick<NodeJS.EventEmitter, 'on'>): void }
  const attach = internals.attachListeners.bind(connection)
  internals.attachListeners = (stream) =>
    attach({
      on: (event, listener) =>
        stream.on(event, (data) => {
          try {
            listener(data)
          } catch (error) {
            connection.stream.destroy(error as Error)
          }
        }),
    })
}
