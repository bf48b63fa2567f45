/** Implements `restore --offline --server`, which loads a dump into a PostgreSQL server with the steps of the restore workflow. */
import { randomUUID } from 'node:crypto'
import { tmpdir } from 'node:os'
import { join, resolve } from 'node:path'
import { resolveSecret } from '../../schema/secrets.ts'
import { amendError, errors, hasErrorCode } from '../../core/errors.ts'
import { createSilentContext, type DriverContext } from '../../core/progress.ts'
import type { Manifest } from '../../core/records.ts'
import { quoteShellArg } from '../../core/shell.ts'
import { logicalSource } from '../../drivers/postgres-logical/config.ts'
import { loadDriver, getFormat } from '../../drivers/registry.ts'
import { openSource } from '../../drivers/source.ts'
import { formatAddress } from '../../postgres/login-rights.ts'
import type { ArtifactSource } from '../../repository/stream/artifact-source.ts'

export interface OfflineServerOptions {
  /** A libpq connection string. It may contain secret references. */
  server: string
  roles?: Record<string, string>
  createRoles?: boolean
  skipUnrestorable?: boolean
  sqlFile?: string
  /** If true, the database takes the place of the source, and keeps its roles and jobs. By default, it is a copy. */
  isSource?: boolean
  /** The fingerprint of the database to replace, if it exists. */
  confirm?: string
  /** Receives each limit of the restore before the load begins. */
  onLimit?(limit: string): void
}

/**
 * Restores a dump into the database `into`.
 *
 * @returns One line about the database in `files`, the warnings, and in `next` the notes for the operator.
 * @throws CONFIRM_MISMATCH if the database exists and `confirm` is not its fingerprint.
 */
export async function restoreToServer(
  manifest: Manifest,
  artifacts: ArtifactSource,
  {
    server,
    roles,
    createRoles,
    skipUnrestorable,
    sqlFile,
    into,
    signal,
    onProgress,
    onLimit,
    ...request
  }: OfflineServerOptions & DriverContext & { into: string },
) {
  const { source } = manifest
  const refuse = () =>
    errors.inputInvalid(`Cannot restore ${source} to a server: it is not a PostgreSQL dump`, { object: source, next: 'leave --server out' })
  if (getFormat(manifest) !== 'dump') throw refuse()
  const connection = await resolveSecret(server)
  const config = logicalSource.parse({ driver: manifest.driver, connection: server, repository: 'offline' })
  const orchestrator = { address: '', namespace: '' }
  const { inPlace } = openSource(await loadDriver(config), { source, config, connection, secret: resolveSecret, orchestrator })
  if (!inPlace) throw refuse()
  const destination = {
    name: formatAddress(connection),
    database: into,
    isSource: request.isSource ?? false,
    script: sqlFile && resolve(sqlFile),
  }
  const options = { server: destination, roles, createRoles, skipUnrestorable }
  const job = { context: { signal, onProgress }, manifest, artifacts, options, dir: join(tmpdir(), `holdfast-offline-${randomUUID()}`) }

  const { target, limits = [] } = await inPlace.preview(job)
  for (const limit of limits) onLimit?.(limit)
  const confirm = request.confirm ?? (target.isMissing ? target.fingerprint : '')
  await inPlace.check(job, confirm).catch((error: unknown) => {
    if (!hasErrorCode(error, 'CONFIRM_MISMATCH')) throw error
    const message = `Nothing was changed. ${request.confirm ? 'The confirmation is wrong for' : 'This restore would replace'} ${target.name}`
    throw amendError(error, { message, next: `if ${target.condition}, add --confirm ${quoteShellArg(target.fingerprint)}` })
  })
  try {
    const staged = await inPlace.stage(job)
    const committed = await inPlace.commit(job, confirm, staged.staged)
    const warnings = [...(staged.warnings ?? []), ...(committed.warnings ?? [])]
    return { files: [`into ${target.name}`, ...(staged.notes ?? [])], warnings, next: committed.notes ?? [] }
  } catch (error) {
    await inPlace.rollback({ ...job, context: createSilentContext() }).catch(() => {})
    throw error
  }
}
