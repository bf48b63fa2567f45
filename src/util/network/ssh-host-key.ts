/** Explains why OpenSSH has rejected a host key. Its own warning has more than a dozen lines. */

/**
 * Summarizes the standard error of ssh.
 *
 * @returns The reason and the next step, or undefined if the output is not about a changed or unknown host key.
 */
export function explainHostKeyFailure(output: string): { reason: string; next: string } | undefined {
  // The host is taken from the output, because it may be a jump host.
  const unknown = /host key is known for (\S+) and you have requested strict checking/.exec(output)?.[1]
  if (unknown)
    return {
      reason: `the host key of ${unknown} is unknown`,
      next: "verify the host key with the host's administrator, and add it to knownHostsFile",
    }

  const changed = /[Hh]ost key for (\S+) has changed/.exec(output)?.[1]
  if (!changed) return undefined
  const fingerprint = /SHA256:[\w+/]+/.exec(output)?.[0] ?? 'another key'
  const entry = /Offending \S+ key in (.+?:\d+)/.exec(output)?.[1] ?? 'known_hosts'
  return {
    reason: `the host key of ${changed} does not match ${entry}. The host sent ${fingerprint}: its key was replaced, or the connection is intercepted`,
    next: "verify the new key with the host's administrator, and only then replace the old key in knownHostsFile",
  }
}
