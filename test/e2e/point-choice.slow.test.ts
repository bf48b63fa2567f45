/**
 * Every way to start a restore chooses the same recovery point, and gives the same warnings. The table has the reason
 * for each exception.
 */
import { mkdir, rm, writeFile } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { type Cluster, createAccessibleTempDir, createCluster } from '../../scripts/toolbox/postgres.ts'
import { loadConfig } from '../../src/config/load.ts'
import type { DrillReport } from '../../src/contract/drills.ts'
import type { Hold } from '../../src/core/records/schemas.ts'
import type { Warning } from '../../src/core/warnings.ts'
import { openServices } from '../../workers/services.ts'
import { buildTestVerificationRecord } from '../support/catalog.ts'
import { refusal } from '../support/cli.ts'
import { openStandbyLab, type StandbyLab } from '../support/warm-standby.ts'
import { startAsChild } from '../support/workflows/child-run.ts'

/** A source with two backups. Each is also the only member of a recovery set. */
interface Backups {
  source: string
  older: string
  newer: string
}
interface Expectation {
  choice: 'older' | 'newer'
  warnings: Warning['id'][]
}
interface PointState extends Expectation {
  /** Runs between the two backups. */
  sql?: string
  arrange?(backups: Backups): Promise<unknown>
  /** The warnings if the user names the newer backup. */
  named: Warning['id'][]
  /** A promotion starts from the data that the standby already has. */
  promotion?: Expectation & { because: string }
}

const STATES: Record<string, PointState> = {
  failed: {
    arrange: (backups) => failNewer(backups, 'full', ['hot']),
    choice: 'older',
    warnings: ['point-choice'],
    named: ['verification-failed'],
  },
  failed_in_replica: {
    arrange: (backups) => failNewer(backups, 'full', ['spare']),
    choice: 'newer',
    warnings: ['verification-failed'],
    named: ['verification-failed'],
    promotion: { choice: 'newer', warnings: [], because: 'the standby has compared the rows of the original' },
  },
  damaged: {
    arrange: (backups) => failNewer(backups, 'read', ['hot', 'spare']),
    choice: 'older',
    warnings: ['point-choice'],
    named: ['verification-failed'],
    promotion: {
      choice: 'newer',
      warnings: [],
      because: 'the standby has applied the backup, and is its last intact copy',
    },
  },
  damaged_original: {
    async arrange(backups) {
      await failNewer(backups, 'read', ['hot'])
      await removeFromHot(backups.source, backups.newer, 'data')
    },
    choice: 'newer',
    warnings: ['replica-used'],
    named: ['replica-used'],
    promotion: { choice: 'newer', warnings: [], because: 'the standby reads no stored object' },
  },
  abandoned: {
    // Only the replica repository knows of the new timeline.
    async arrange({ source, older }) {
      const { manifest } = await (await services.catalog('hot')).readManifest(source, older)
      const { systemId = '', lsn = '' } = manifest.consistency.position ?? {}
      await addNote('spare', {
        source,
        id: older,
        sighting: { systemId, timeline: 2, lsn, forks: [{ timeline: 1, lsn }], at: now() },
      })
    },
    choice: 'older',
    warnings: ['point-choice'],
    named: ['forked-history'],
  },
  before_repair: {
    arrange: ({ source, newer }) =>
      addNote('spare', { source, id: newer, repair: { tables: ['public.items'], at: now() } }),
    choice: 'newer',
    warnings: ['lacks-repair'],
    named: ['lacks-repair'],
  },
  safety_backup: {
    arrange: async ({ source }) =>
      (await startAsChild(lab.stack.client, 'backup', source, { source, kind: 'pre_restore' })).result(),
    choice: 'newer',
    warnings: [],
    named: [],
  },
  shrunken: {
    sql: 'delete from items where id > 10',
    choice: 'newer',
    warnings: ['source-shrank'],
    named: [],
    promotion: {
      choice: 'older',
      warnings: ['source-shrank'],
      because: 'a standby does not apply a loss that nobody has accepted',
    },
  },
  only_in_replica: {
    arrange: ({ source, newer }) => removeFromHot(source, newer),
    choice: 'newer',
    warnings: ['replica-used'],
    named: ['replica-used'],
    promotion: { choice: 'newer', warnings: [], because: 'the standby reads no stored object' },
  },
}

/** The other warnings are about the destination, which differs. */
const CHOICE_WARNINGS = [
  'point-choice',
  'verification-failed',
  'forked-history',
  'lacks-repair',
  'source-shrank',
  'replica-used',
]

let lab: StandbyLab
let dir: string
let newServer: Cluster
let services: ReturnType<typeof openServices>
let restoreCount = 0
const now = () => new Date().toISOString()
const kitArgs = () => [join(dir, 'kit.age'), '--passphrase-file', join(dir, 'passphrase')]

beforeAll(async () => {
  dir = await createAccessibleTempDir('hf-choice-')
  await mkdir(join(dir, 'spare'))
  newServer = await createCluster()
  const names = Object.keys(STATES)
  lab = await openStandbyLab({
    sources: Object.fromEntries(
      names.map((name) => [name, { replicas: ['spare'], restore: { connection: 'user=postgres' } }]),
    ),
    repositories: { spare: { type: 'folder', path: join(dir, 'spare') } },
    sections: { sets: Object.fromEntries(names.map((name) => [`${name}_set`, { sources: [name] }])) },
  })
  services = openServices(await loadConfig(lab.stack.configFile))
  await writeFile(join(dir, 'passphrase'), 'correct horse battery')
  await lab.run('keys', 'export', ...kitArgs())
})
afterAll(async () => {
  await services?.close()
  await Promise.all([lab?.close(), newServer?.destroy()])
  await rm(dir, { recursive: true, force: true })
})

async function failNewer({ source, newer }: Backups, depth: 'read' | 'full', repositories: string[]): Promise<void> {
  for (const catalog of await Promise.all(repositories.map((name) => services.catalog(name)))) {
    const { manifest, digest } = await catalog.readManifest(source, newer)
    await catalog.appendVerification(
      buildTestVerificationRecord(manifest, digest, { depth, ok: false, completedAt: now() }),
    )
  }
}

async function addNote(repository: string, note: Pick<Hold, 'source' | 'id' | 'sighting' | 'repair'>): Promise<void> {
  const catalog = await services.catalog(repository)
  await catalog.addHold({
    format: 'holdfast/v1',
    type: 'hold',
    held: false,
    actor: 'holdfast',
    reason: 'test',
    at: now(),
    ...note,
  })
}

const removeFromHot = (...path: string[]) =>
  rm(join(dirname(lab.stack.configFile), 'hot/holdfast/v1', ...path), { recursive: true })

/** Changes a source and backs it up. Returns the ID once the replica and the standby are up to date. */
async function backUp(source: string, sql: string): Promise<string> {
  await lab.write(source, sql)
  const { members } = await lab.stack.run('backupSet', { set: `${source}_set` })
  await lab.stack.run('updateWarmStandby', { source })
  return members[0]?.id ?? ''
}

type Outcome = { id?: string; warnings?: Warning[] }
const findId = (text = '') => /\d{8}_\d{6}_\w+/.exec(text)?.[0]

async function recover(source: string, ...args: string[]): Promise<Outcome> {
  await newServer.query(`drop database if exists ${source}`)
  const destination = [
    '--into',
    join(dir, `recovered-${++restoreCount}`),
    '--to',
    `${source}=${newServer.connection()}`,
  ]
  type Result = { sources: { source: string; summary: string; warnings: Warning[] }[]; warnings: Warning[] }
  const { sources, warnings } = await lab.run<Result>('recover', ...kitArgs(), ...destination, ...args)
  const outcome = sources.find((other) => other.source === source)
  expect(outcome?.summary).toMatch(/^restored/)
  return { id: findId(outcome?.summary), warnings: [...warnings, ...(outcome?.warnings ?? [])] }
}

/** The ways to restore one source. Each takes the ID of a recovery point, or chooses one. */
const SINGLE_RESTORES = {
  workflow: (source: string, ...id: string[]) =>
    lab.run<Outcome>('restore', source, ...id, '--server', 'root', '--into', `copy_${++restoreCount}`),
  offline: (source: string, ...id: string[]) =>
    lab.run<Outcome>('restore', source, ...id, '--offline', '--into', join(dir, `offline-${++restoreCount}`)),
  recover: (source: string, ...id: string[]) =>
    recover(source, ...id.flatMap((named) => ['--point', `${source}=${named}`])),
}

describe.each(Object.entries(STATES))('a source whose newest recovery point is in the state %s', (source, state) => {
  let backups: Backups
  const selectWarnings = ({ warnings = [] }: Outcome) => warnings.filter(({ id }) => CHOICE_WARNINGS.includes(id))
  const check = (outcome: Outcome, { choice, warnings }: Expectation = state) =>
    expect(
      [outcome.id, ...new Set(selectWarnings(outcome).map(({ id }) => id))],
      JSON.stringify(outcome.warnings),
    ).toEqual([backups[choice], ...warnings])

  beforeAll(async () => {
    const older = await backUp(source, 'create table items as select generate_series(1, 5000) as id')
    backups = { source, older, newer: await backUp(source, state.sql ?? 'insert into items values (0)') }
    await state.arrange?.(backups)
  })

  it.each(Object.entries(SINGLE_RESTORES))('gets the expected choice from %s', async (_, restore) =>
    check(await restore(source)),
  )

  it.each(Object.entries(SINGLE_RESTORES))(
    'gets the expected warnings from %s if that recovery point is named',
    async (_, restore) => check(await restore(source, backups.newer), { choice: 'newer', warnings: state.named }),
  )

  it('gets the expected choice from recover with a set', async () =>
    check(await recover(source, '--set', `${source}_set`)))

  it('gets the expected choice from a drill', async () => {
    // The report of a drill has only the texts of the warnings.
    const { summary, skipped } = await lab.run<DrillReport>(
      'drill',
      'run',
      '--scope',
      'restore',
      '--server',
      'root',
      source,
    )
    const expected = selectWarnings(await SINGLE_RESTORES.offline(source))
    check({
      id: findId(summary),
      warnings: expected.filter(({ message }) => skipped.some((line) => line.includes(message))),
    })
  })

  it(`gets ${state.promotion ? `another result from a promotion: ${state.promotion.because}` : 'the expected choice from a promotion'}`, async () => {
    const { recoveryPoint: id, warnings } = await lab.promote(source)
    check({ id, warnings }, state.promotion)
  })

  // This restore replaces the live data and takes a backup, so it must be the last.
  it('gets the expected choice from the restore of a set', async () => {
    const set = `${source}_set`
    const { object: confirm } = await refusal([
      '--config',
      lab.stack.configFile,
      'set',
      'restore',
      set,
      '--confirm',
      'unknown',
    ])
    const { members, warnings } = await lab.stack.run('recoverSite', { set, confirm, requestedBy: 'ana' })
    check({ id: members[0]?.recoveryPoint, warnings })
  })
})
