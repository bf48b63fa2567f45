/** The settings and the description of a repository in a folder on an SSH host. */
import { z } from 'zod'
import { sshLoginFields } from '../../../util/settings/ssh.ts'
import { serverPath } from '../../../util/settings/values.ts'
import { commonFields, id, type StoreDescription } from '../description.ts'

const schema = z.strictObject({
  type: z.literal('ssh'),
  id,
  host: z.string().describe('Linux host with GNU coreutils and findutils; its host key must be in known_hosts'),
  path: serverPath.regex(/^\//, 'must be an absolute path').describe('folder on that host, which must exist'),
  ...sshLoginFields,
  ...commonFields,
})

export type SshRepositoryConfig = z.infer<typeof schema>

export const ssh: StoreDescription<typeof schema> = {
  schema,
  label: 'Folder over SSH',
  urlFormat: 'ssh://user@host/path',
  capabilities: {},
  parseUrl(url) {
    const [, user, host, port, path] = /^ssh:\/\/(?:([^@/]+)@)?([^@/:]+)(?::(\d+))?(\/.+)$/.exec(url) ?? []
    if (!host || !path) return undefined
    return { type: 'ssh', host, path, ...(user && { user }), ...(port && { port: Number(port) }) }
  },
  locate: ({ host, port, path }) => ({ name: `ssh://${host}${port ? `:${port}` : ''}${path}`, sshHost: host }),
}
