/**
 * Takes one application through backups and restores, and checks each restore with the oracle and the application
 * itself.
 */
import { mkdir } from 'node:fs/promises'
import { join } from 'node:path'
import type { WarmStandbyUpdate } from '../../src/contract/warm-standby.ts'
import { formatWarning } from '../../src/core/warnings.ts'
import { formatErrorChain } from '../error-chain.ts'
import type { Cleanup } from '../quickstart/stack.ts'
import { type Application, DATABASE, type Deployment } from './application.ts'
import { compareReader } from './compare-reader.ts'
import { type HoldfastCommands, startHoldfast, TARGET_SERVER } from './holdfast.ts'
import { compareSnapshots, type Snapshot, takeSnapshot } from './oracle.ts'
import { addPaddingTable, createDatabase, createOwner, NEW_ROLE, prepareRoles, ROLE, startCluster } from './servers.ts'

/** The major version of the newer server. */
export const TARGET_VERSION = 18
const MAX_PRINTED_DIFFERENCES = 30

export interface RunContext {
  /** An empty directory that the PostgreSQL user can access. */
  dir: string
  cleanup: Cleanup
  signal: AbortSignal
  say(line: string): void
}

/** A restore that passed all checks. */
export interface CheckedRestore {
  /** The number of objects that are missing because they need a superuser. */
  leftOut: number
  /** True if the restore was refused without `--skip-unrestorable`. */
  hasSkipOption: boolean
}

/** A promoted warm standby that passed all checks. */
export interface CheckedStandby extends Pick<CheckedRestore, 'leftOut'> {
  /** Why the delta was loaded anew. Absent if it was applied as a difference. */
  rebuildReason: string | undefined
}

export interface ApplicationResult {
  tables: number
  inPlace: CheckedRestore
  moved: CheckedRestore
  standby: CheckedStandby
}

/**
 * Runs all steps for one application. The caller must end `cleanup`, which stops the servers.
 *
 * @throws An error that names the failed step. If the promotion or a restore fails, the others still run, and the error
 *   names each.
 */
export async function runApplication(application: Application, context: RunContext): Promise<ApplicationResult> {
  const { dir, cleanup, signal } = context
  const step = <T>(name: string, action: () => Promise<T>) => runStep(context, name, action)
  const packageDir = await step('install', () => application.install(signal))
  const source = await startCluster(dir, 'source', cleanup)
  const target = await startCluster(dir, 'target', cleanup, TARGET_VERSION)
  await createOwner(source, ROLE)
  await createOwner(target, NEW_ROLE)
  await createDatabase(source, ROLE, application.databaseOptions)
  const original: Deployment = { packageDir, dir: join(dir, 'application'), cluster: source, role: ROLE, signal }
  await mkdir(original.dir)
  await step('create the database', () => application.create(original))
  await addPaddingTable(source)
  await step('compare the reader with pg_dump', async () => {
    const connection = `${source.connection(DATABASE)} user=backup`
    const { readTables, differences } = await compareReader({ connection, binDir: source.binDir }, signal)
    if (differences.length > 0) throw new Error(`the rows of these tables differ: ${differences.join(', ')}`)
    if (readTables === 0) throw new Error('the reader has read no table')
    context.say(`the reader has stored ${readTables} tables like pg_dump`)
  })
  const roles = await prepareRoles(source, target)

  const options = {
    source,
    target,
    standby: { roles: roles.moved, skipUnrestorable: application.skipUnrestorable ?? false },
  }
  const holdfast = await step('start Holdfast', () =>
    startHoldfast({ ...options, dir: join(dir, 'holdfast'), cleanup, signal }),
  )
  const full = await step('take and verify a backup', () => holdfast.backUp())
  const load = await step('load the warm standby', () => holdfast.awaitStandby())
  await step('change data', () => application.change(original))
  const delta = await step('take and verify a delta', async () => {
    const backup = await holdfast.backUp()
    if (backup.parents?.[0] !== full.id) throw new Error(`${backup.id} is not a delta of ${full.id}`)
    return backup
  })
  const expected = await step('read the original', async () => ({
    inPlace: await takeSnapshot(source, roles.inPlace),
    moved: await takeSnapshot(source, roles.moved),
  }))
  // Without this change, a restore in place that does nothing would pass.
  await step('change data again', async () => {
    await application.change(original)
    const { differences } = compareSnapshots(expected.inPlace, await takeSnapshot(source, roles.inPlace))
    if (differences.length === 0) throw new Error('the oracle has not noticed the change')
  })

  const failures: string[] = []
  const recordFailure = (error: unknown) => {
    signal.throwIfAborted()
    failures.push(formatErrorChain(error))
    return undefined
  }
  async function restore(name: string, kind: keyof typeof roles, deployment: Deployment, args: string[]) {
    const roleArgs = Object.entries(roles[kind]).flatMap(([from, to]) => ['--role', `${from}=${to}`])
    const { preview, hasSkipOption } = await step(`restore ${name}`, () =>
      holdfast.restore(delta.id, ...args, ...roleArgs),
    )
    const leftOut = await step(`compare ${name}`, async () =>
      requireEqual(expected[kind], await takeSnapshot(deployment.cluster), preview),
    )
    const { check } = application
    if (check) await step(`check the application ${name}`, () => check.run(deployment))
    return { leftOut, hasSkipOption }
  }
  const copy = { ...original, cluster: target, role: NEW_ROLE }
  const standby = await checkStandby(application, context, { holdfast, load, copy, expected: expected.moved }).catch(
    recordFailure,
  )
  const inPlace = await restore('in place', 'inPlace', original, ['--in-place']).catch(recordFailure)
  // A restore to a server has a preview only if it replaces a database.
  await createDatabase(target, NEW_ROLE)
  const moved = await restore(`on version ${TARGET_VERSION}`, 'moved', copy, [
    '--server',
    TARGET_SERVER,
    '--into',
    DATABASE,
  ]).catch(recordFailure)
  if (!standby || !inPlace || !moved) throw new Error(failures.join('\n'))
  return {
    tables: [...expected.inPlace.keys()].filter((key) => /^contents of table (?!padding\.)/.test(key)).length,
    inPlace,
    moved,
    standby,
  }
}

/**
 * Waits until the warm standby has the delta, promotes it, and checks it. Then renames it, because a restore needs the
 * name.
 */
async function checkStandby(
  { check }: Application,
  context: RunContext,
  {
    holdfast,
    load,
    copy,
    expected,
  }: { holdfast: HoldfastCommands; load: WarmStandbyUpdate; copy: Deployment; expected: Snapshot },
): Promise<CheckedStandby> {
  const update = await runStep(context, 'update the warm standby', async () => {
    const result = await holdfast.awaitStandby()
    // Any other reason for a rebuild means that the difference has failed.
    if (result.method !== 'difference' && result.reason !== 'the schema has changed')
      throw new Error(`the delta was not applied as a difference: ${result.reason ?? result.method}`)
    return result
  })
  try {
    const promotion = await runStep(context, 'promote the warm standby', () => holdfast.promote())
    const announced = [load, update, promotion]
      .flatMap(({ notes, warnings }) => [...notes, ...warnings.map(formatWarning)])
      .join('\n')
    const leftOut = await runStep(context, 'compare the promoted standby', async () =>
      requireEqual(expected, await takeSnapshot(copy.cluster), announced),
    )
    if (check) await runStep(context, 'check the application on the promoted standby', () => check.run(copy))
    return { leftOut, rebuildReason: update.reason }
  } finally {
    const found = await copy.cluster.query(`select from pg_database where datname = '${DATABASE}'`)
    if (found.length > 0) await copy.cluster.query(`alter database ${DATABASE} rename to promoted`)
  }
}

/** Runs an action, and prints its duration. */
async function runStep<T>({ say }: RunContext, name: string, action: () => Promise<T>): Promise<T> {
  const startedAt = Date.now()
  const report = (outcome: string) => say(`${name}: ${outcome} (${Math.round((Date.now() - startedAt) / 1000)} s)`)
  try {
    const result = await action()
    report('ok')
    return result
  } catch (cause) {
    report('FAILED')
    throw new Error(`the step "${name}" failed`, { cause })
  }
}

/** Throws if the snapshots differ. Returns the number of objects that were left out as the preview announced. */
function requireEqual(expected: Snapshot, actual: Snapshot, preview: string): number {
  const { differences, leftOut } = compareSnapshots(expected, actual, preview)
  if (differences.length === 0) return leftOut.filter((key) => !key.startsWith('contents of ')).length
  const lines = differences.slice(0, MAX_PRINTED_DIFFERENCES).map((difference) => `\n  ${difference}`)
  throw new Error(
    `the restored database differs from the original (${lines.length} of ${differences.length} differences)${lines.join('')}`,
  )
}
