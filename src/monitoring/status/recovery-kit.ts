/** Decides whether the status reminds the user to export a recovery kit. The reminder never affects the health. */
import { createHash, createHmac } from 'node:crypto'
import { readFile } from 'node:fs/promises'
import { hostname } from 'node:os'
import { setTimeout as delay } from 'node:timers/promises'
import { listRecipients, openSigner } from '../../repository/key-files.ts'
import { type Config, configSchema } from '../../config/schema.ts'
import { listWrittenSources } from '../../config/discovery/server-sources.ts'
import { formatRepositoryLocation } from '../../repository/stores/registry.ts'
import { hasCommandReference, listCommandReferences, resolveSecret } from '../../util/settings/secrets.ts'
import { formatList } from '../../core/format.ts'
import type { KitFingerprint } from '../../repository/catalog/kit-records.ts'
import { isCredential, listSettings } from '../../util/settings/setting-kinds.ts'
import type { CatalogProvider } from '../../repository/catalog/catalog.ts'

/** The command that ends the reminder. */
export const EXPORT_KIT_COMMAND = 'holdfast keys export'

const MAX_WAIT_MS = 3_000

const digest = (value: unknown): string => createHash('sha256').update(JSON.stringify(value)).digest('hex')

/** Computes the digests of everything whose change makes a kit out of date. They reveal no secret. */
export async function fingerprintInstallation(config: Config): Promise<KitFingerprint> {
  const locations = Object.entries(config.repositories).map(([name, repository]) => [
    name,
    formatRepositoryLocation(repository),
  ])
  return {
    keys: digest([listRecipients(config.encryption).sort(), Object.entries(config.signing.publicKeys).sort()]),
    repositories: digest(locations.sort()),
    sources: digest(Object.keys(listWrittenSources(config)).sort()),
    credentials: await digestCredentials(config).catch(() => undefined),
    machine: digest([hostname(), config.signing.keyId]),
  }
}

/**
 * Uses an HMAC with a secret from the signing key, so that a reader of the repository cannot test guessed credentials.
 */
async function digestCredentials(config: Config): Promise<string | undefined> {
  const signer = await openSigner(config.signing)
  if (!signer) return undefined
  const values = listSettings(configSchema, { repositories: config.repositories })
    .filter(({ kind }) => isCredential(kind))
    .sort((a, b) => (a.at.join('.') < b.at.join('.') ? -1 : 1))
    .map(({ kind, value }) => {
      // A kit has the command instead of its output, which may change at any time.
      if (hasCommandReference(value)) return listCommandReferences(value).map((name) => config.secretCommands?.[name])
      return kind === 'credentialFile' ? readFile(value, 'utf8') : resolveSecret(value)
    })
  const text = JSON.stringify(await Promise.all(values))
  return createHmac('sha256', signer.deriveSecret('holdfast/v1 recovery kit')).update(text).digest('hex')
}

/**
 * Returns a sentence if no kit was exported, or if the newest one is out of date. Never throws, and waits at most three
 * seconds. Returns undefined if the repositories do not tell.
 *
 * @param unreachable - The repositories to skip, by name.
 */
export async function findKitReminder(
  config: Config,
  services: CatalogProvider,
  unreachable: object,
): Promise<string | undefined> {
  const names = Object.keys(config.repositories)
  const read = async (name: string) => (await services.catalog(name)).findNewestKit()
  const withDeadline = (name: string) =>
    Promise.race([read(name), delay(MAX_WAIT_MS, undefined, { ref: false }).then(() => Promise.reject())])
  const results = await Promise.allSettled(names.filter((name) => !Object.hasOwn(unreachable, name)).map(withDeadline))
  const answers = results.flatMap((result) => (result.status === 'fulfilled' ? [result.value] : []))
  const [kit] = answers.flatMap((answer) => answer ?? []).sort((a, b) => b.createdAt.localeCompare(a.createdAt))
  if (!kit)
    return answers.length === names.length
      ? 'No recovery kit exists. Without the keys, the backups cannot be read'
      : undefined
  const current = await fingerprintInstallation(config)
  const changed: string[] = (['keys', 'repositories', 'sources'] as const).filter((part) => kit[part] !== current[part])
  // Other machines may have their own credentials for the same repository.
  const canCompare = kit.machine === current.machine && kit.credentials && current.credentials
  if (canCompare && kit.credentials !== current.credentials) changed.push('credentials of the repositories')
  if (changed.length === 0) return undefined
  return `The recovery kit of ${kit.createdAt.slice(0, 10)} is out of date: the ${formatList(changed)} have changed`
}
