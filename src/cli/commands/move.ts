/** Implements `repository move`. It uses Temporal only to wait for runs that write, and works without it. */
import { readFile } from 'node:fs/promises'
import { dirname, join, resolve } from 'node:path'
import { setTimeout as delay } from 'node:timers/promises'
import { isDeepStrictEqual } from 'node:util'
import { parse } from 'yaml'
import { previewRepositoryChanges, saveRepositoryChanges } from '../../config/edit-repository.ts'
import { isLastValid } from '../../config/last-valid.ts'
import { loadConfig, loadConfigText } from '../../config/load.ts'
import { getConfigEntry, listEngineRepositories } from '../../config/lookup.ts'
import type { Config, RepositoryConfig } from '../../config/schema.ts'
import { errors, EXIT, ignoreErrorCodes, messageOf } from '../../core/errors.ts'
import { formatBytes, formatList, formatShortList, plural } from '../../core/format.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { toWarnings } from '../../core/warnings.ts'
import { findLockHolder, resolveStateDir } from '../../util/process/state-lock.ts'
import { becomesTrue } from '../../util/concurrency/wait.ts'
import { formatRepositoryLocation, getCapabilities, getLocalPath } from '../../repository/stores/registry.ts'
import { moveRepository, type MoveSteps, openDestination } from '../../repository/move.ts'
import { initRepository, openStore, replaceRepositoryMarker } from '../../repository/stores/open.ts'
import { CHECK_MAX_AGE_MS, readRepositoryMarker, REPOSITORY_ID_KEY } from '../../repository/stores/repository-id.ts'
import { STORE_INDEPENDENT_SETTINGS } from '../../repository/config.ts'
import { formatWarnings } from '../../results/format-result.ts'
import { listWritingRuns } from '../../temporal/runs/writing-runs.ts'
import { type CommandContext, withClientOf, withInterruptSignal } from '../context.ts'
import { type NewLocation, parseNewLocation, storeCredentials } from '../../repository/new-location.ts'
import { getTraits } from '../../drivers/registry.ts'

interface MoveRequest {
  name: string
  url: string
  setting?: string[]
  /** False if the user passed `--no-wait`. */
  wait: boolean
}

/**
 * Moves a repository, and switches the configuration to the new store. Returns exit code 3 (degraded) if the user has
 * to act.
 */
export async function runMove(context: CommandContext, request: MoveRequest): Promise<number> {
  const { name, url, setting } = request
  const file = context.options.config
  const config = await loadConfig(file)
  const old = getConfigEntry('repository', config.repositories, name)
  const location = parseNewLocation(url, setting)
  // The endpoint is meant for the new store, but the AWS SDK would also apply it to an old bucket at AWS.
  for (const variable of ['AWS_ENDPOINT_URL', 'AWS_ENDPOINT_URL_S3']) delete process.env[variable]
  const from = formatRepositoryLocation(old)
  const to = formatRepositoryLocation(location.config)
  if (from === to) {
    context.output.result({ repository: name, from, to, warnings: [] }, [`The repository ${name} is already in ${to}`])
    return EXIT.ok
  }
  const written: object = parse(await readFile(file, 'utf8')).repositories[name]
  const removed = Object.keys(written).filter(
    (key) => !STORE_INDEPENDENT_SETTINGS.includes(key) && !(key in location.settings),
  )
  const removals = Object.fromEntries(removed.map((key) => [key, undefined]))
  const refuseEdit = (cause: unknown): never => {
    const next =
      'repeat the command with a configuration file that it can change, such as a copy, and deploy that file afterwards'
    throw errors.configInvalid(`Cannot change ${file}: ${messageOf(cause)}`, { object: file, next, cause })
  }
  const preview = await previewRepositoryChanges(file, name, { ...location.settings, ...removals }).catch(refuseEdit)
  await loadConfigText(preview, file)
  const keysDir = config.signing.privateKeyFile
    ? dirname(config.signing.privateKeyFile)
    : join(dirname(resolve(file)), 'keys')
  const saveCredentials = () => storeCredentials(location, keysDir, name)

  const copied = await withInterruptSignal((signal) =>
    copyRepository(context, { ...request, config, location, saveCredentials, signal }),
  )
  const { objects, bytes, leftovers = [] } = copied ?? {}
  const text = await saveRepositoryChanges(file, name, { ...(await saveCredentials()), ...removals }).catch(refuseEdit)
  const stateDir = resolveStateDir(file)
  const isUp = (await findLockHolder(stateDir)) !== undefined
  const isApplied =
    isUp && (await becomesTrue(() => isLastValid(file, stateDir, text), { timeoutMs: 60_000, label: 'the reload' }))
  const warnings = [
    ...(isUp && !isApplied
      ? toWarnings(
          'settings',
          `holdfast up has not applied ${file}, and cannot write until it does. Run: holdfast status`,
        )
      : []),
    ...(leftovers.length > 0
      ? toWarnings('leftover', `Deleted during the move, but not deletable in ${to}: ${formatShortList(leftovers)}`)
      : []),
    ...toWarnings('settings', ...listUnmoved(config, name, old)),
  ]
  context.output.result({ repository: name, from, to, objects, bytes, isApplied, removedSettings: removed, warnings }, [
    `Moved the repository ${name} to ${to}${copied ? `: ${plural(copied.objects, 'object')}, ${formatBytes(copied.bytes)}, all checked` : ''}`,
    `Changed repositories.${name} in ${file}${removed.length > 0 ? `, and removed ${formatList(removed)}` : ''}`,
    location.secretKeys.length > 0 ? `Wrote the credentials to ${keysDir}, where only you can read them` : undefined,
    isApplied ? 'holdfast up now uses the new store' : undefined,
    'Other workers need the new configuration and a restart',
    `The old store keeps its data, and refuses writes. After "holdfast verify" has passed, ${describeRemoval(old)}`,
    ...formatWarnings(warnings),
  ])
  return warnings.length > 0 ? EXIT.degraded : EXIT.ok
}

interface CopyRequest extends MoveRequest {
  config: Config
  location: NewLocation
  saveCredentials(): Promise<unknown>
  signal: AbortSignal
}

/** Returns the result of `moveRepository`, or undefined if an earlier command has finished the copy. */
async function copyRepository(
  context: CommandContext,
  { name, wait, config, location, saveCredentials, signal }: CopyRequest,
) {
  const { output } = context
  const old = getConfigEntry('repository', config.repositories, name)
  const movedTo = formatRepositoryLocation(location.config)
  const from = await openStore(name, old)
  const to = await openDestination(location.config)
  try {
    const marker = await readRepositoryMarker(from)
    const isResumed = marker?.movedTo === movedTo && marker.id === old.id
    if (!isResumed) await from.checkId?.()
    const id = old.id ?? ''
    if (isResumed && isDeepStrictEqual(await readRepositoryMarker(to), { id, movedTo: undefined })) return undefined
    const steps: MoveSteps = {
      awaitIdle: async () => (wait && !isResumed ? awaitIdle(context, config, signal) : undefined),
      async closeSource() {
        // A later failure to write them would leave the workers without a store that accepts writes.
        await saveCredentials()
        // Another move may have closed the store meanwhile.
        if (!isResumed) await from.checkId?.(0)
        output.progress(`Closing ${from.name} for writes`)
        await replaceRepositoryMarker(old, { id, movedTo })
        // Writers to a bucket reuse their last check of the ID.
        if (getCapabilities(old).isObjectStorage) await delay(CHECK_MAX_AGE_MS + 5_000, undefined, { signal })
      },
      async reopenSource() {
        if ((await readRepositoryMarker(from))?.movedTo === movedTo) await replaceRepositoryMarker(old, { id })
      },
      async openDestination() {
        if ((await initRepository(location.config, id)) !== id)
          throw errors.repositoryMismatch(`Cannot move to ${to.name}: another repository was created there meanwhile`, {
            object: to.name,
            next: `holdfast repository attach ${name} --force; then move to an empty location`,
          })
      },
    }
    const onProgress = (bytes: number, total: number) =>
      output.live && output.progress(`Copied ${formatBytes(bytes)} of ${formatBytes(total)}`)
    output.progress(`Copying ${from.name} to ${to.name}`)
    return await moveRepository(from, to, id, steps, { signal, onProgress })
  } catch (cause) {
    if (!signal.aborted) throw cause
    throw errors.cancelled(`The move of ${name} was stopped`, {
      object: name,
      next: 'repeat the command to continue',
      cause,
    })
  } finally {
    from.close()
    to.close()
  }
}

/** Waits until no run writes to a repository. Without Temporal, no run is in progress. */
async function awaitIdle({ output }: CommandContext, { temporal }: Config, signal: AbortSignal): Promise<void> {
  await withClientOf(temporal, async (client) => {
    for (;;) {
      const runs = await listWritingRuns(client)
      if (runs.length === 0) return
      output.progress(`Waiting for ${formatShortList(runs)}; --no-wait skips this`)
      await delay(1_000, undefined, { signal })
    }
  }).catch(ignoreErrorCodes('TEMPORAL_UNREACHABLE'))
}

function listUnmoved({ sources, archives }: Config, name: string, { site }: RepositoryConfig): string[] {
  const physical = Object.entries(sources).filter(([, source]) =>
    listEngineRepositories(source).some(({ repository }) => repository === name),
  )
  const streamed = Object.values(sources).map((source) => getTraits(source).streamedArchive)
  const ownArchives = Object.entries(archives).filter(
    ([archive, { repository }]) => repository === name && !streamed.includes(archive),
  )
  return [
    ...physical.map(([source]) => `pgBackRest's own repository for ${source} was not moved. Do not delete it`),
    ...ownArchives.map(
      ([archive]) =>
        `The archive_command for ${archive} fails until its host and user can read the new configuration and credentials. PostgreSQL keeps its WAL meanwhile`,
    ),
    ...(site ? [`repositories.${name}.site is still ${site}. Correct it if the new store is at another site`] : []),
  ]
}

/** Names only Holdfast's own objects, because the location may also hold the data of other programs. */
function describeRemoval(old: RepositoryConfig): string {
  const path = getLocalPath(old)
  if (path) return `delete it with: rm -r ${quoteShellArg(join(path, 'holdfast'))}`
  return `delete holdfast/ in ${formatRepositoryLocation(old)}. Keep ${REPOSITORY_ID_KEY}, which tells other hosts of the move`
}
