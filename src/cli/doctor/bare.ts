/** Implements `doctor --bare`, which lists the keys, secrets, programs and services that a recovery from a total loss requires. */
import { isThere } from '../../config/paths.ts'
import type { Config } from '../../config/schema.ts'
import { shortRecipient } from '../../core/age-recipients.ts'
import { isOwnText } from '../../config/secrets.ts'
import { programsFor } from '../../drivers/postgres-common/programs.ts'
import { findProgram } from '../../process/find.ts'
import { ownPrograms } from './own-programs.ts'
import { queuesOf } from '../../state/queues.ts'
import { toolsOf } from './tools.ts'

export interface Outside {
  what: 'configuration' | 'key' | 'secret' | 'file' | 'repository' | 'program' | 'host' | 'service'
  name: string
  /** The configuration key or the purpose that requires it. */
  where: string
  /** Whether it is present on this machine. Undefined if that cannot be checked. */
  here?: boolean
}

/** Matches configuration keys whose value is the path of a file that a worker reads. */
const FILES = /(File|Config)$/
/** The identity is listed separately with its recipients, and tokens can be recreated. */
const NOT_ASKED = ['encryption.identityFile', 'access.tokensFile']
const REFERENCE = /\$\{(env|file):([^}]+)\}/g

/** Derives the prerequisites of a recovery from the configuration, and checks which of them exist on this machine. */
export async function outside(config: Config, configFile: string): Promise<Outside[]> {
  const found: Outside[] = [{ what: 'configuration', name: configFile, where: 'holdfast.yaml', here: true }]
  const { identityFile, breakGlass, recipients } = config.encryption
  found.push({
    what: 'key',
    name: `the age identity of one of ${[...recipients.map(shortRecipient), ...(breakGlass ? [`${shortRecipient(breakGlass)} (break glass)`] : [])].join(', ')}`,
    where: 'encryption',
    ...(identityFile !== undefined && { here: await isThere(identityFile) }),
  })
  for (const [name, repository] of Object.entries(config.repositories)) {
    const place =
      repository.type === 's3'
        ? `bucket ${repository.bucket}`
        : `${repository.type === 'ssh' ? `${repository.host}:` : ''}${repository.path}`
    found.push({ what: 'repository', name: place, where: `repositories.${name}` })
  }
  await walk(config, '', async (path, value) => {
    for (const [, kind, name = ''] of value.matchAll(REFERENCE)) {
      const here = kind === 'env' ? process.env[name] !== undefined : await isThere(name)
      found.push({ what: 'secret', name: kind === 'env' ? `environment variable ${name}` : name, where: path, here })
    }
    if (FILES.test(path) && !NOT_ASKED.includes(path)) found.push({ what: 'file', name: value, where: path, here: await isThere(value) })
  })
  const postgres = await programsFor({ server: true }).catch(() => '')
  for (const [name, where] of programsOf(config, postgres))
    found.push({ what: 'program', name, where, here: findProgram({ program: name }) !== undefined })
  for (const { roles } of queuesOf(config)) {
    const host = /^host:(.*)$/.exec(roles)?.[1]
    if (host !== undefined) found.push({ what: 'host', name: host, where: `holdfast worker --roles ${roles}` })
  }
  found.push({
    what: 'service',
    name: `a Temporal server at ${config.temporal.address}, which may be new and empty`,
    where: 'temporal.address',
  })
  for (const name of Object.keys(config.sources))
    found.push({ what: 'service', name: `an empty system for ${name}`, where: `sources.${name}` })
  return found
}

/** Maps each required program to its purpose. */
function programsOf(config: Config, postgres: string): Map<string, string> {
  const own = ownPrograms(config).map(({ program, where }) => [program, where] as const)
  return new Map([...own, ...toolsOf(config, postgres).map(({ program, why }) => [program, why] as const)])
}

async function walk(value: unknown, path: string, visit: (path: string, value: string) => Promise<void>): Promise<void> {
  if (typeof value === 'string') return visit(path, value)
  if (typeof value !== 'object' || value === null) return
  for (const [key, inner] of Object.entries(value)) if (!isOwnText(key)) await walk(inner, path ? `${path}.${key}` : key, visit)
}

/** Formats one line per prerequisite, and marks the missing ones. */
export function outsideLines(found: readonly Outside[]): string[] {
  const width = Math.max(...found.map(({ what }) => what.length))
  return found.map(({ what, name, where, here }) => `${here === false ? 'MISSING ' : '        '}${what.padEnd(width)}  ${name}  (${where})`)
}
