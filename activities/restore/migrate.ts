/** Activities that run and check a configured schema migration, and prepare its rollback. */
import { errors } from '../../src/core/errors.ts'
import type { Command } from '../../src/util/process/command.ts'
import { markerEnv, stopMarked } from '../../src/util/process/find-processes.ts'
import { run } from '../../src/util/process/run.ts'
import { type AttemptContext, withContext, withProgress } from '../runtime/heartbeat-context.ts'
import { refuseSelfRestore } from './restore.ts'
import { type Services, getSourceConfig } from '../runtime/services.ts'

interface MigrationRequest {
  source: string
  /** The name of a migration in the source's configuration. */
  run: string
  schemaVersion: string | number
}

/** Creates the activities of the migration workflow. */
export function createMigrateActivities(services: Services) {
  const getMigration = ({ source, run: name }: MigrationRequest) => {
    const { migrations } = getSourceConfig(services.config, source)
    const migration = migrations[name]
    if (migration) return migration
    const known = Object.keys(migrations).join(', ')
    throw errors.notFound(`${source} has no migration "${name}"`, {
      object: name,
      next: known
        ? `choose one of ${known}`
        : `add it with its command to sources.${source}.migrations in holdfast.yaml`,
    })
  }
  const requireInPlaceSupport = async (source: string) => {
    const driver = await services.driver(source)
    if (driver.inPlace) return driver.inPlace
    throw errors.inputInvalid(
      `Cannot migrate ${source}: its driver ${driver.kind} cannot restore in place, so a failed migration could not be rolled back`,
      { object: source, next: 'migrate by hand: back up first, and restore to a new instance if the migration fails' },
    )
  }
  return {
    /**
     * Validates a migration request before anything changes. `checked` is true if the migration has a check command.
     */
    async planMigration(migration: MigrationRequest): Promise<{ checked: boolean; host?: string }> {
      const { check } = getMigration(migration)
      refuseSelfRestore(services.config, migration.source)
      await requireInPlaceSupport(migration.source)
      return { checked: check !== undefined }
    },

    /**
     * Runs the migration command. This activity must not be retried, because a partial run may have had side effects.
     */
    runMigration: withContext((migration: MigrationRequest, context) =>
      runCommand(getMigration(migration).run, migration, context),
    ),

    checkMigration: withContext(async (migration: MigrationRequest, context) => {
      const { check } = getMigration(migration)
      return check ? runCommand(check, migration, context) : { output: '' }
    }),

    /**
     * Stops any processes of the migration that are still running, for example after their worker died or timed out.
     */
    async endMigration(): Promise<void> {
      await withProgress((context) => stopMarked(getProcessMarker(context)))
    },

    liveFingerprint: withContext(async ({ source }: { source: string }, context) => {
      const inPlace = await requireInPlaceSupport(source)
      return { fingerprint: await inPlace.fingerprint(context) }
    }),
  }
}

/** The activities of the migration workflow. */
export type MigrateActivities = ReturnType<typeof createMigrateActivities>

const getProcessMarker = ({ workflowId, runId }: AttemptContext): string => `${workflowId}/${runId}`

async function runCommand(
  command: readonly string[],
  migration: MigrationRequest,
  context: AttemptContext,
): Promise<{ output: string }> {
  const [program = '', ...args] = command.map((word) =>
    word.replaceAll('{schemaVersion}', String(migration.schemaVersion)),
  )
  const marked: Command = { program, args, env: markerEnv(getProcessMarker(context)) }
  const { stdout } = await run(marked, { signal: context.signal })
  return { output: stdout.trim().split('\n').slice(-MAX_OUTPUT_LINES).join('\n').slice(-MAX_OUTPUT_CHARACTERS) }
}
/** Maximum number of lines of a migration's output to store in the workflow history. The last lines are kept. */
const MAX_OUTPUT_LINES = 5
const MAX_OUTPUT_CHARACTERS = 1000
