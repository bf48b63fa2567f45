/**
 * `npm run applications`: backs up and restores the databases of real applications. docs/applications.md describes the
 * steps.
 */
import { rm } from 'node:fs/promises'
import { join } from 'node:path'
import { parseArgs } from 'node:util'
import { formatErrorChain } from '../error-chain.ts'
import { createCleanup } from '../quickstart/stack.ts'
import { ensureToolbox } from '../toolbox/ensure.ts'
import { createAccessibleTempDir } from '../toolbox/postgres.ts'
import { PROGRAMS, QUICKSTART_PROGRAMS } from '../toolbox/programs.ts'
import type { Application } from './application.ts'
import { djangoRls } from './apps/django-rls.ts'
import { djangoTenants } from './apps/django-tenants.ts'
import { graphileWorker } from './apps/graphile-worker.ts'
import { musicbrainz } from './apps/musicbrainz.ts'
import { pgBoss } from './apps/pg-boss.ts'
import { procrastinate } from './apps/procrastinate.ts'
import { regression } from './apps/regression.ts'
import { synapse } from './apps/synapse.ts'
import { tryton } from './apps/tryton.ts'
import { wagtail } from './apps/wagtail.ts'
import { type ApplicationResult, runApplication, TARGET_VERSION } from './run-application.ts'
import { formatTable, writeTable } from './table.ts'

const APPLICATIONS = [
  synapse,
  musicbrainz,
  wagtail,
  tryton,
  pgBoss,
  graphileWorker,
  procrastinate,
  djangoRls,
  djangoTenants,
  regression,
]
const NAMES = APPLICATIONS.map(({ name }) => name)
const USAGE = `npm run applications [-- --only NAME,NAME]\nnames: ${NAMES.join(', ')}`

const startedAt = Date.now()
const print = (text: string) => void process.stdout.write(`${text}\n`)
const say = (line: string) => print(`${((Date.now() - startedAt) / 1000).toFixed(0).padStart(5)} s  ${line}`)

process.exitCode = await main()

async function main(): Promise<number> {
  const { values } = parseArgs({ options: { only: { type: 'string', multiple: true }, help: { type: 'boolean' } } })
  const only = values.only?.flatMap((list) => list.split(',')) ?? NAMES
  const unknown = only.filter((name) => !NAMES.includes(name))
  if (values.help || unknown.length > 0) {
    print(`${unknown.length > 0 ? `unknown application: ${unknown.join(', ')}\n` : ''}${USAGE}`)
    return values.help ? 0 : 2
  }
  const abort = new AbortController()
  const { signal } = abort
  for (const name of ['SIGINT', 'SIGTERM', 'SIGHUP'] as const)
    process.on(name, () => abort.abort(new Error(`stopped by ${name}`)))
  const newerServer = PROGRAMS.filter(({ name }) => name === `postgres-${TARGET_VERSION}`)
  await ensureToolbox({ only: [...QUICKSTART_PROGRAMS, ...newerServer], progress: say, signal })

  const results = new Map<Application, ApplicationResult>()
  const failed: string[] = []
  for (const application of APPLICATIONS.filter(({ name }) => only.includes(name))) {
    const result = await runInTempDir(application, signal)
    if (signal.aborted) return 130
    if (result) results.set(application, result)
    else failed.push(application.name)
  }
  if (results.size > 0) print(`\n${formatTable(results)}`)
  if (results.size === APPLICATIONS.length) await writeTable(formatTable(results))
  say(
    failed.length === 0
      ? 'all passed'
      : `FAILED: ${failed.join(', ')}. To repeat: npm run applications -- --only ${failed.join(',')}`,
  )
  return failed.length === 0 ? 0 : 1
}

/**
 * Runs one application, and stops its servers. After a failure, prints it, keeps the directory, and returns undefined.
 */
async function runInTempDir(application: Application, signal: AbortSignal): Promise<ApplicationResult | undefined> {
  const dir = await createAccessibleTempDir('holdfast-application-')
  const cleanup = createCleanup()
  const context = { dir, cleanup, signal, say: (line: string) => say(`${application.name}: ${line}`) }
  const result = await runApplication(application, context).catch((error: unknown) => {
    if (!signal.aborted)
      context.say(
        `${formatErrorChain(error)}\nThe servers' files and logs are in ${dir}, and Holdfast's in ${join(dir, 'holdfast')}`,
      )
    return undefined
  })
  await cleanup.end()
  if (result || signal.aborted) await rm(dir, { recursive: true, force: true, maxRetries: 5 })
  return result
}
