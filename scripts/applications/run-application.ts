/** Takes one application through backups and restores, and checks each restore with the oracle and the application itself. */
import { mkdir } from 'node:fs/promises'
import { join } from 'node:path'
import { formatErrorChain } from '../error-chain.ts'
import type { Cleanup } from '../quickstart/stack.ts'
import { type Application, DATABASE, type Deployment } from './application.ts'
import { startHoldfast, TARGET_SERVER } from './holdfast.ts'
import { compareSnapshots, type Snapshot, takeSnapshot } from './oracle.ts'
import { addPaddingTable, createDatabase, NEW_ROLE, prepareRoles, ROLE, startCluster } from './servers.ts'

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

export interface ApplicationResult {
  tables: number
  inPlace: CheckedRestore
  moved: CheckedRestore
}

/**
 * Runs all steps for one application. The caller must end `cleanup`, which stops the servers.
 *
 * @throws An error that names the failed step. If one restore fails, the other still runs, and the error names both if both fail.
 */
export async function runApplication(application: Application, context: RunContext): Promise<ApplicationResult> {
  const { dir, cleanup, signal } = context
  const step = <T>(name: string, action: () => Promise<T>) => runStep(context, name, action)
  const packageDir = await step('install', () => application.install(signal))
  const source = await startCluster(dir, 'source', cleanup)
  const target = await startCluster(dir, 'target', cleanup, TARGET_VERSION)
  await createDatabase(source, ROLE, application.databaseOptions)
  // A restore to a server has a preview only if it replaces a database.
  await createDatabase(target, NEW_ROLE)
  const original: Deployment = { packageDir, dir: join(dir, 'application'), cluster: source, role: ROLE, signal }
  await mkdir(original.dir)
  await step('create the database', () => application.create(original))
  await addPaddingTable(source)
  const roles = await prepareRoles(source, target)

  const holdfast = await step('start Holdfast', () => startHoldfast({ dir: join(dir, 'holdfast'), source, target, cleanup, signal }))
  const full = await step('take and verify a backup', () => holdfast.backUp())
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
  async function restore(name: string, kind: keyof typeof roles, deployment: Deployment, args: string[]) {
    try {
      const roleArgs = Object.entries(roles[kind]).flatMap(([from, to]) => ['--role', `${from}=${to}`])
      const { preview, hasSkipOption } = await step(`restore ${name}`, () => holdfast.restore(delta.id, ...args, ...roleArgs))
      const leftOut = await step(`compare ${name}`, async () =>
        requireEqual(expected[kind], await takeSnapshot(deployment.cluster), preview),
      )
      const { check } = application
      if (check) await step(`check the application ${name}`, () => check.run(deployment))
      return { leftOut, hasSkipOption }
    } catch (error) {
      signal.throwIfAborted()
      failures.push(formatErrorChain(error))
      return undefined
    }
  }
  const inPlace = await restore('in place', 'inPlace', original, ['--in-place'])
  const copy = { ...original, cluster: target, role: NEW_ROLE }
  const moved = await restore(`on version ${TARGET_VERSION}`, 'moved', copy, ['--server', TARGET_SERVER, '--into', DATABASE])
  if (!inPlace || !moved) throw new Error(failures.join('\n'))
  return { tables: [...expected.inPlace.keys()].filter((key) => /^contents of table (?!padding\.)/.test(key)).length, inPlace, moved }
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
  throw new Error(`the restored database differs from the original (${lines.length} of ${differences.length} differences)${lines.join('')}`)
}
