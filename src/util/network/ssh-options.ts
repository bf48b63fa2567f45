/** The options that every ssh process of Holdfast gets. */

/** An SSH host and the login to it. Missing settings come from ssh_config. */
export interface SshHost {
  host: string
  port?: number
  user?: string
  identityFile?: string
  knownHostsFile?: string
}

export const SSH_CONNECT_SECONDS = 15

/**
 * Returns the arguments of ssh that precede the host. ssh uses the first value of an option, so earlier arguments
 * override these.
 */
export function buildSshArgs({ port, user, identityFile, knownHostsFile }: SshHost): string[] {
  const options = {
    // Never prompt, because no user is present, and reject unknown host keys.
    BatchMode: 'yes',
    StrictHostKeyChecking: 'yes',
    ConnectTimeout: SSH_CONNECT_SECONDS,
    ServerAliveInterval: 10,
    ServerAliveCountMax: 3,
    LogLevel: 'ERROR',
    ...(port !== undefined && { Port: port }),
    ...(user !== undefined && { User: user }),
    ...(identityFile !== undefined && { IdentityFile: identityFile, IdentitiesOnly: 'yes' }),
    ...(knownHostsFile !== undefined && { UserKnownHostsFile: knownHostsFile }),
  }
  return ['-T', ...Object.entries(options).flatMap(([key, value]) => ['-o', `${key}=${value}`])]
}
