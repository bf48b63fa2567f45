/** What every command on an archive is given: its repository opened, and a signal that ends the work in order. */
import { constants } from 'node:os'
import { createVerifier } from '../catalog/signing.ts'
import { loadConfig } from '../config/load.ts'
import type { Config } from '../config/schema.ts'
import { HoldfastError } from '../core/errors.ts'
import { openStore } from '../storage/open.ts'
import type { Store } from '../storage/store.ts'
import type { ReadableWalArchive } from '../wal/record.ts'
import type { CommandContext } from './context.ts'
import { createFailure } from '../runs/plain-failure.ts'

export interface OpenedArchive {
  reading: ReadableWalArchive
  store: Store
  config: Config
  signal: AbortSignal
}

/**
 * Opens the repository of an archive, runs `use`, and closes the repository.
 *
 * @returns The exit code of `use`, or 128 plus the signal number if a signal interrupted it.
 * @throws NOT_FOUND if the archive or its repository is not configured.
 */
export async function withArchive(
  context: CommandContext,
  archive: string,
  use: (opened: OpenedArchive) => Promise<number>,
): Promise<number> {
  const config = await loadConfig(context.options.config)
  const { repository: name } = getArchiveConfig(config, archive)
  const repository = config.repositories[name]
  if (!repository) throw new HoldfastError('NOT_FOUND', `the archive "${archive}" has no repository in holdfast.yaml`, { object: archive })
  const stop = listenForStopSignals()
  try {
    const store = await openStore(name, repository)
    try {
      const verifier = createVerifier(config.signing.publicKeys)
      return await use({ reading: { archive, store, verifier }, store, config, signal: stop.signal })
    } finally {
      store.close()
    }
  } catch (error) {
    if (!stop.signal.aborted) throw error
    const exitCode = stop.exitCode()
    context.output.failure({ ...createFailure('CANCELLED', `stopped before ${archive} was finished`), exitCode })
    return exitCode
  } finally {
    stop.end()
  }
}

export function getArchiveConfig({ archives }: Config, name: string): Config['archives'][string] {
  const archive = archives[name]
  if (archive) return archive
  const next = `choose one of archives in holdfast.yaml: ${Object.keys(archives).join(', ') || 'it has none'}`
  throw new HoldfastError('NOT_FOUND', `there is no archive "${name}"`, { object: name, next })
}

const STOP_SIGNALS = ['SIGINT', 'SIGTERM', 'SIGHUP'] as const

/**
 * Turns termination signals into an abort signal. The exit code is 128 plus the signal number, as in a shell, because PostgreSQL uses it to
 * recognize its own shutdown.
 */
function listenForStopSignals(): { signal: AbortSignal; exitCode(): number; end(): void } {
  const stop = new AbortController()
  let number = 0
  const onSignal = (name: NodeJS.Signals) => {
    number ||= constants.signals[name]
    stop.abort()
  }
  for (const name of STOP_SIGNALS) process.once(name, onSignal)
  return {
    signal: stop.signal,
    exitCode: () => 128 + number,
    end: () => {
      for (const name of STOP_SIGNALS) process.off(name, onSignal)
    },
  }
}
