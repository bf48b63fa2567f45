/**
 * Restores a database of each extension with plain pg_restore and with Holdfast, and compares the application's queries
 * with the source.
 *
 * With `HOLDFAST_UPDATE_DOCS=1`, writes the results to the table in docs/sources.md.
 */
import { readFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { isDeepStrictEqual } from 'node:util'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { lookUpProgram } from '../../../scripts/toolbox/find.ts'
import { omissionWarnings } from '../../../src/core/points/omissions.ts'
import type { VerificationCheck } from '../../../src/core/records/schemas.ts'
import { run } from '../../../src/util/process/run.ts'
import { contextFor, failures, nextRequest, takePoint } from '../../conformance/driver.ts'
import {
  answerOf,
  driverFor,
  EXTENSION_SERVER_SETTINGS,
  type ExtensionSample,
  SAMPLES,
  withRestored,
} from '../../support/extension-samples.ts'
import {
  closeLogicalCases,
  cluster,
  createDatabase,
  inPlaceOf,
  openLogicalCases,
  repository,
  root,
} from '../../support/logical-cases.ts'
import { pgEnvironment } from '../../support/session.ts'

const DOCS = new URL('../../../docs/sources.md', import.meta.url)
const TABLE = /(?<=<!-- tested extensions -->\n).*?(?=<!-- end of tested extensions -->)/s
const HEADINGS = ['extension', 'PostgreSQL', 'Holdfast', 'verification', 'plain `pg_restore`', 'tested version']
/** The columns after these depend on the version that Debian ships, so they may differ from the docs. */
const STABLE_COLUMNS = 4

const samples = Object.entries<ExtensionSample>(SAMPLES)
const results: string[][] = []
const formatRow = (cells: readonly string[]) => `| ${cells.join(' | ')} |`

/** Runs one of the cluster's programs, and returns its exit code. */
async function runProgram(name: string, ...args: string[]): Promise<number | null> {
  const command = { program: join(cluster.binDir, name), args, env: pgEnvironment(cluster.connection()) }
  return (await run(command, { accept: name === 'pg_restore' ? [0, 1] : [0] })).exitCode
}

function describeProbe(checks: readonly VerificationCheck[], name: string): string {
  if (checks.some((check) => check.name === `extension ${name}` && check.actual.startsWith('used '))) return 'uses it'
  return checks.some((check) => check.name === `extension ${name} (not checked)`)
    ? 'says "not checked"'
    : 'compares the rows'
}

async function compareRestores(
  name: string,
  { create, use, isRestoredInPlace, isLostByDump, alsoUses = [] }: ExtensionSample,
  major: number,
) {
  await createDatabase(name, create)
  const [driver, live, dump] = [driverFor(name), cluster.connection(name), join(root, `${name}.dump`)]
  const manifest = await takePoint(driver, repository, nextRequest())
  expect(manifest.warnings ?? []).toEqual([])
  expect(omissionWarnings(manifest.omissions).map(({ message }) => message)).toEqual(
    isLostByDump ? [expect.stringContaining(name)] : [],
  )
  await runProgram('pg_dump', '--format=custom', `--file=${dump}`, name)
  const expected = await cluster.query(use, name)
  expect(expected).not.toEqual([])

  const { checks, answer } = await withRestored(driver, manifest, async (target, warnings) => {
    const verify = (depth: 'restore' | 'full') => driver.verify(contextFor(), manifest, target, { depth, checks: [] })
    const checks = [...(await verify('restore')), ...(await verify('full'))]
    const known = isLostByDump ? [expect.stringMatching(`${name}.*add physical backups`)] : []
    expect([warnings.map(({ message }) => message), failures(checks)]).toEqual([known, []])
    return { checks, answer: await answerOf(target.connection, use) }
  })
  if (isRestoredInPlace) {
    const inPlace = inPlaceOf(driver)
    const staged = await inPlace.stage(manifest)
    const committed = await inPlace.commit(manifest, await inPlace.fingerprint())
    expect([staged.warnings, committed.warnings, await answerOf(live, use)]).toEqual([undefined, undefined, expected])
  }

  await cluster.query(`drop database ${name} with (force)`)
  const exitCode = await runProgram('pg_restore', '--create', '--dbname=postgres', dump)
  const stockAnswer = await answerOf(live, use)
  expect(answer).toEqual(isLostByDump ? stockAnswer : expected)

  const describeAnswer = (rows: unknown) =>
    isDeepStrictEqual(rows, expected) ? 'works' : typeof rows === 'string' ? 'queries fail' : 'wrong results'
  const holdfast = `${describeAnswer(answer)}${isRestoredInPlace ? ', also in place' : ''}`
  const stock = `${exitCode === 0 ? '' : 'reports errors; '}${describeAnswer(stockAnswer)}`
  return [name, ...alsoUses].map((extension) => [
    ...[`\`${extension}\``, String(major), holdfast, describeProbe(checks, extension), stock],
    manifest.versions[`extension ${extension}`] ?? '',
  ])
}

const hasServer = (major: number) => Boolean(lookUpProgram(`postgres-${major}-extensions`))

for (const major of [17, 18] as const)
  describe.skipIf(!hasServer(major))(`on PostgreSQL ${major}`, () => {
    beforeAll(() => openLogicalCases({ version: `${major}-extensions`, settings: EXTENSION_SERVER_SETTINGS }))
    afterAll(closeLogicalCases)

    for (const [name, sample] of samples.filter(([, { versions }]) => versions.includes(major)))
      it(`a database with ${name} is verified, and works at least as well as after plain pg_restore`, async () => {
        results.push(...(await compareRestores(name, sample, major)))
      })
  })

it.skipIf(!hasServer(17) || !hasServer(18))('docs/sources.md lists the results', async () => {
  const rows = results.toSorted((a, b) => (a.join() < b.join() ? -1 : 1))
  const docs = await readFile(DOCS, 'utf8')
  expect(rows).toHaveLength(
    samples.reduce((sum, [, { versions, alsoUses = [] }]) => sum + versions.length * (1 + alsoUses.length), 0),
  )
  const table = [HEADINGS, HEADINGS.map(() => '---'), ...rows].map((cells) => `${formatRow(cells)}\n`).join('')
  if (process.env['HOLDFAST_UPDATE_DOCS']) return writeFile(DOCS, docs.replace(TABLE, table))
  const selectStable = (text = '') => text.split('\n').map((line) => line.split(' | ').slice(0, STABLE_COLUMNS))
  expect(selectStable(TABLE.exec(docs)?.[0]), 'to update the table, run this file with HOLDFAST_UPDATE_DOCS=1').toEqual(
    selectStable(table),
  )
})
