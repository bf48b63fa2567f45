/** Explains the network and TLS errors of Node that every kind of connection can have. */

/** The likely cause of a failed connection, as advice for the operator. */
export interface ConnectionAdvice {
  next: string
  /** True if a retry cannot succeed until a setting is changed. */
  isPermanent?: boolean
}

/** Returns the options of a connection error. A refused certificate is marked, so that no scheduled run waits for it. */
export const toErrorOptions = (advice: ConnectionAdvice | undefined) =>
  advice && { next: advice.next, ...(advice.isPermanent && { details: { isOutage: false } }) }

/**
 * Returns the advice for an error code of Node, such as `ENOTFOUND`, or undefined if the code does not show the cause.
 *
 * @param caSetting - The name of the setting for the certificate authority, such as `tls.caFile`.
 */
export function explainNetworkError(code: string | undefined, caSetting: string): ConnectionAdvice | undefined {
  const rules: [RegExp, string, isPermanent?: true][] = [
    [/^ECONNREFUSED$/, 'check that the server is running, and that it listens on this address and port'],
    [/^(ENOTFOUND|EAI_\w+)$/, 'correct the host name, or check the DNS resolver of this machine'],
    [
      /^(ETIMEDOUT|E(HOST|NET)UNREACH|UND_ERR_CONNECT_TIMEOUT)$/,
      'check the address, and that no firewall blocks this machine',
    ],
    [/^ERR_TLS_CERT_ALTNAME_INVALID$/, "connect with a host name that the server's certificate lists", true],
    [
      /^CERT_(HAS_EXPIRED|NOT_YET_VALID|REVOKED)$/,
      "replace the server's certificate, or correct the clock of this machine",
      true,
    ],
    [/CRL/, "provide a current revocation list for every authority in the server's certificate chain", true],
    [
      /SELF_SIGNED|^UNABLE_TO_(GET_ISSUER|VERIFY_LEAF)|^CERT_/,
      `set ${caSetting} to the authority that signed the server's certificate`,
      true,
    ],
    [
      /^ERR_(O?SSL|TLS)_|^EPROTO$/,
      'check that the port uses TLS, and check the TLS versions and the client certificate and key',
    ],
  ]
  const [, next, isPermanent] = rules.find(([pattern]) => pattern.test(code ?? '')) ?? []
  return next === undefined ? undefined : { next, isPermanent }
}
