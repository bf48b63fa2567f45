/**
 * `npm run matrix`: runs the quickstart and a restore in place with every available PostgreSQL version, and writes the
 * results into the page docs/tested.md.
 *
 * It continues after a failure. `npm run matrix -- 17 18` tests only the given versions.
 */
import { readFile, realpath, rm, symlink, writeFile } from 'node:fs/promises'
import { delimiter, join } from 'node:path'
import { messageOf } from '../src/core/errors.ts'
import { readProgramVersion } from '../src/postgres/programs.ts'
import type { Command } from '../src/util/process/command.ts'
import { launch, terminate } from '../src/util/process/launch.ts'
import { run } from '../src/util/process/run.ts'
import type { QuickstartReport } from './quickstart/report.ts'
import { ensureToolbox } from './toolbox/ensure.ts'
import { findProgram } from './toolbox/find.ts'
import { POSTGRES_BIN, postgresBin, type PostgresVersion, createAccessibleTempDir } from './toolbox/postgres.ts'
import { QUICKSTART_PROGRAMS, PROGRAMS } from './toolbox/programs.ts'

const PAGE = join(import.meta.dirname, '../docs/tested.md')
const QUICKSTART = join(import.meta.dirname, 'quickstart/main.ts')
const TABLE = /(<!-- written by npm run matrix -->\n)([\s\S]*?)(<!-- end -->)/
/** Maps quickstart step names to the column titles of the compatibility table. */
const STEPS = {
  backup: 'backup',
  verifyRestore: 'full verification',
  pointInTimeRecovery: 'point-in-time recovery',
  failover: 'failover',
  failback: 'failback',
  restore: 'restore in place',
  pages: 'skips unchanged pages',
}
const HEAD = `| PostgreSQL | pgBackRest | ${Object.values(STEPS).join(' | ')} |\n|${' --- |'.repeat(2 + Object.keys(STEPS).length)}\n`

const stop = new AbortController()
for (const signal of ['SIGINT', 'SIGTERM', 'SIGHUP'] as const) process.on(signal, () => stop.abort())

await ensureToolbox({ only: QUICKSTART_PROGRAMS, signal: stop.signal })
const systemMajor = String(Number.parseInt(await readProgramVersion(join(POSTGRES_BIN, 'postgres')), 10))
const others = PROGRAMS.flatMap(({ name }) => /^postgres-(\d+)$/.exec(name)?.[1] ?? [])
const all = [...new Set([systemMajor, ...others])].sort()
const chosen = process.argv.slice(2)
let failed = false
for (const major of all) {
  if (stop.signal.aborted || (chosen.length > 0 && !chosen.includes(major))) continue
  try {
    if (major !== systemMajor) await install(major)
    const { ok, row } = await testVersion(major)
    if (!ok) failed = true
    await writeReadmeRow(major, row)
  } catch (error) {
    failed = true
    process.stdout.write(`PostgreSQL ${major}: ${messageOf(error)}\n`)
  }
}
process.stdout.write(`\n${TABLE.exec(await readFile(PAGE, 'utf8'))?.[2]}\n`)
process.exitCode = stop.signal.aborted ? 130 : failed ? 1 : 0

async function testVersion(major: string): Promise<{ ok: boolean; row: string }> {
  const folder = await createAccessibleTempDir('holdfast-matrix-')
  try {
    const binDir = major === systemMajor ? POSTGRES_BIN : await prepareBinDir(major, folder)
    const env = { PATH: [folder, binDir, process.env['PATH']].join(delimiter) }
    const file = join(folder, 'report.json')
    const args = ['--in-place', '--pages', '--json', file, ...(major === systemMajor ? [] : ['--postgres', major])]
    const quickstart = launch({ program: process.execPath, args: [QUICKSTART, ...args], env }, [
      'ignore',
      'inherit',
      'inherit',
    ])
    const end = () => void terminate(quickstart, { graceMs: 60_000 })
    stop.signal.addEventListener('abort', end, { once: true })
    await quickstart.exited
    stop.signal.throwIfAborted()
    const report = JSON.parse(await readFile(file, 'utf8')) as QuickstartReport
    const cells = Object.keys(STEPS).map((name) => {
      const step = report.steps.find((candidate) => candidate.name === name)
      return step === undefined ? 'not reached' : step.ok ? 'yes' : 'failed'
    })
    const versions = await Promise.all([
      queryVersion({ program: join(binDir, 'postgres'), args: ['--version'] }),
      queryVersion({ program: 'pgbackrest', args: ['version'], env, cwd: '/' }),
    ])
    return { ok: report.ok, row: `| ${[...versions, ...cells].join(' | ')} |` }
  } finally {
    await rm(folder, { recursive: true })
  }
}

/** Runs a version command and returns the version in its output, like `17.10` or `19rc1`. */
async function queryVersion(command: Command): Promise<string> {
  return / (\d\S*)/.exec((await run(command)).stdout)?.[1] ?? 'unknown'
}

async function install(major: string): Promise<void> {
  const names = [`postgres-${major}`, 'pgbackrest-newest']
  await ensureToolbox({ only: PROGRAMS.filter(({ name }) => names.includes(name)), signal: stop.signal })
}

/**
 * Returns the bin directory of a PostgreSQL major version. The system's pgBackRest may not support that version, so
 * this function also links the newest pgBackRest into `folder`. The caller must put `folder` first in PATH.
 */
async function prepareBinDir(major: string, folder: string): Promise<string> {
  await symlink(await realpath(findProgram('pgbackrest-newest')), join(folder, 'pgbackrest'))
  return postgresBin(Number(major) as PostgresVersion)
}

/** Writes the result row of one PostgreSQL version into the compatibility table. Keeps the rows of other versions. */
async function writeReadmeRow(major: string, row: string): Promise<void> {
  const text = await readFile(PAGE, 'utf8')
  const rows = (TABLE.exec(text)?.[2] ?? '')
    .split('\n')
    .filter((line) => /^\| \d/.test(line) && Number.parseInt(line.slice(2), 10) !== Number(major))
  const table = `${HEAD}${[...rows, row].sort().join('\n')}\n`
  await writeFile(
    PAGE,
    text.replace(TABLE, (_, begin: string, __, end: string) => `${begin}${table}${end}`),
  )
}
