/** The random steps of `npm run mischief -- --worst-day`. docs/testing.md describes them and their rules. */
import { join } from 'node:path'
import fc from 'fast-check'
import { queryColumn, withDatabase } from '../../../../src/postgres/connection/client.ts'
import { SOURCE } from '../../continuous.ts'
import { copyCluster } from '../../copy-cluster.ts'
import { type Change, formatIds, hadRows, readContents } from './commit-log.ts'
import { type Day, IDS_SQL } from './day.ts'
import { FAULTS, loseEverything } from './total-loss.ts'

/** Makes the choices of one step from its random number. */
type Chooser = <T>(items: readonly T[]) => T | undefined

const MAX_DATABASES = 3
const toIso = (time: number): string => new Date(time).toISOString()

async function write(day: Day): Promise<void> {
  for (const [database, ids] of readContents(day.changes)) {
    const id = ++day.counter
    await day.change(database, [...ids, id], () => day.primary.query(`insert into invoices values (${id})`, database))
  }
}

/** Runs a command that must work. */
async function requireDone(day: Day, ...args: string[]) {
  const result = await day.command(...args)
  if (!result.isDone) throw new Error(`holdfast ${args.join(' ')} fails: ${result.text}`)
  return result.value
}

interface SourceStatus {
  source: string
  points: number
  history: { windows: { from: string; to: string }[] }
}

/** Returns the status of the databases that have a source and a dump. */
async function readStatus(day: Day): Promise<SourceStatus[]> {
  const { sources } = (await day.command('status')).value as { sources: SourceStatus[] }
  return sources.filter(({ source, points }) => day.listDatabases().includes(source) && points > 0)
}

const listDumped = async (day: Day): Promise<string[]> => (await readStatus(day)).map(({ source }) => source)

/** Restores to a new instance, and returns the rows of one of its databases. The restore must not warn of a loss. */
async function restoreIds(day: Day, database: string, ...args: string[]): Promise<number[]> {
  const { connection, source, instance, warnings = [] } = await requireDone(day, 'restore', ...args)
  const ids = await queryColumn(source === SOURCE ? withDatabase(connection, database) : connection, IDS_SQL)
  await day.command('instance', 'discard', source, instance)
  day.comparisons++
  const loss = (warnings as { id: string; message: string }[]).find(({ id }) => id === 'wal-missing')
  if (loss) throw new Error(`restore ${args.join(' ')} is complete, but warns: ${loss.message}`)
  return ids.map(Number)
}

async function compareRestore(day: Day, database: string, expected: number[] | undefined, ...args: string[]) {
  const ids = await restoreIds(day, database, ...args)
  if (formatIds(ids) !== formatIds(expected))
    throw new Error(`restore ${args.join(' ')} gives [${ids}], and not ${formatIds(expected)}`)
}

/** Promotes a copy of the server. `beforeCrash` runs on the old primary, whose later changes are discarded. */
async function failOver(day: Day, beforeCrash?: () => Promise<void>): Promise<void> {
  day.failedOverAt = Date.now()
  const standby = await copyCluster(day.primary, join(day.site.home, `standby-${++day.counter}`), day.primary.port)
  day.cleanup.add(() => standby.destroy())
  const [shared, moments] = [day.changes.length, day.moments.length]
  await beforeCrash?.()
  await day.awaitStored()
  await day.primary.stop()

  const changes = [...day.changes]
  const discarded: Change[] = day.changes.splice(shared)
  day.moments.length = moments
  if (discarded[0])
    day.lost.push({ timeline: day.timeline, changes, from: discarded[0].to, to: discarded.at(-1)?.to ?? 0 })

  day.primary = standby
  day.timeline++
  await standby.start()
  await standby.query('select pg_promote()')
  await write(day)
  await day.awaitStored()
}

const ACTIONS = {
  write,
  async writeAndStore(day) {
    await write(day)
    await day.awaitStored()
  },
  switchWal: async (day) => void (await day.primary.query('select pg_switch_wal()')),

  async createDatabase(day) {
    if (day.listDatabases().length >= MAX_DATABASES) return
    const name = `shop${++day.counter}`
    await day.change(name, [], async () => {
      await day.primary.query(`create database ${name}`)
      await day.primary.query('create table invoices (id int primary key)', name)
    })
    await write(day)
  },
  async dropDatabase(day, choose) {
    const name = choose(day.listDatabases().slice(1))
    if (name) await day.change(name, undefined, () => day.primary.query(`drop database ${name} with (force)`))
  },
  discover: async (day) => void (await day.command('apply')),

  async dump(day, choose) {
    const name = choose(await listDumped(day))
    if (name) await day.command('backup', name)
  },
  deltaBackup: async (day) => void (await day.command('backup', SOURCE)),
  async baseBackup(day) {
    const from = Date.now()
    if ((await day.command('backup', SOURCE, '--kind', 'full')).isDone) day.bases.push({ from, to: Date.now() })
  },
  async replicate(day) {
    const at = Date.now()
    await day.awaitStored()
    for (const source of await listDumped(day)) await day.command('point', 'replicate', source, '--to', 'dr')
    await requireDone(day, 'point', 'replicate', SOURCE, '--to', 'dr')
    day.replicatedAt = at
  },
  async prune(day, choose) {
    await day.command('prune', choose([SOURCE, ...(await listDumped(day))]) ?? SOURCE)
  },

  failOver: (day) => failOver(day),
  async failOverWithLoss(day) {
    await failOver(day, async () => {
      // The second commit shows that the old timeline is complete up to a moment after the first.
      await write(day)
      await write(day)
      await day.command('backup', 'orders')
    })

    // The status has a command that reads the lost writes.
    const { stdout } = await day.site.cli('status')
    const command = [...stdout.matchAll(/^LOST WRITES.* holdfast restore (.*)/gm)].at(-1)?.[1]
    if (!command) throw new Error(`The status does not show the lost writes: ${stdout}`)
    const lost = readContents(day.lost.at(-1)?.changes ?? []).get('orders')
    await compareRestore(day, 'orders', lost, ...command.split(' '))
  },

  async restoreInPlace(day, choose) {
    const moment = choose(day.moments) ?? 0
    const restore = ['restore', 'orders', '--time', toIso(moment), '--in-place']
    const { confirm } = (await day.command(...restore)).value
    if (!confirm) throw new Error(`holdfast ${restore.join(' ')} prints no confirmation`)
    const ids = readContents(day.changes, moment).get('orders')
    await day.change('orders', ids, () => requireDone(day, ...confirm.split(' ').slice(1)))
  },

  /** Without a fault, every moment of a database that has a dump can be restored. */
  async restoreMoment(day, choose) {
    const name = choose(await listDumped(day)) ?? 'orders'
    const moment = choose(day.moments.filter((time) => readContents(day.changes, time).has(name))) ?? 0
    await compareRestore(day, name, readContents(day.changes, moment).get(name), name, '--time', toIso(moment))
  },
  /** The windows in the status reach the last commit, and each of their ends can be restored. */
  async restoreWindowEnd(day, choose) {
    await day.awaitStored()
    const { source = '', history } = choose(await readStatus(day)) ?? {}
    const ends = history?.windows.flatMap(({ from, to }) => [from, to]) ?? []
    if (!(Date.parse(ends.at(-1) ?? '') >= (day.changes.at(-1)?.from ?? 0)))
      throw new Error(`The windows of ${source} end before the last commit: ${ends}`)

    const end = choose(ends) ?? ''
    const ids = await restoreIds(day, source, source, '--time', end)
    if (!hadRows(day.changes, source, ids, { from: Date.parse(end) - 2, to: Date.parse(end) + 2 }))
      throw new Error(`restore ${source} --time ${end} gives ${formatIds(ids)}, which the log lacks for that time`)
  },
  /** A moment among lost writes needs a choice, and each choice gives its history. */
  async restoreLostMoment(day, choose) {
    const lost = choose(day.lost)
    if (!lost) return
    const restore = ['orders', '--time', toIso(lost.from + 2)]
    const { isDone, text } = await day.command('restore', ...restore)
    const timelines = [...text.matchAll(/--target timeline=(\d+)/g)].map(([, timeline]) => Number(timeline))
    if (isDone || !timelines.includes(lost.timeline))
      throw new Error(`restore ${restore.join(' ')} offers no choice: ${text}`)
    for (const timeline of timelines) {
      const expected = readContents(timeline === lost.timeline ? lost.changes : day.changes, lost.from + 2)
      await compareRestore(day, 'orders', expected.get('orders'), ...restore, '--target', `timeline=${timeline}`)
    }
  },

  loseEverything: (day, choose) =>
    loseEverything(day, {
      fault: choose(Object.keys(FAULTS) as (keyof typeof FAULTS)[]) ?? 'none',
      moment: choose([undefined, choose(day.moments)]),
      choose,
    }),
} satisfies Record<string, (day: Day, choose: Chooser) => Promise<void>>

type Action = keyof typeof ACTIONS

/** How often each action is taken, if not once. */
const WEIGHTS: Partial<Record<Action, number>> = {
  write: 3,
  writeAndStore: 2,
  createDatabase: 2,
  replicate: 2,
  loseEverything: 7,
}

/** One step. `choice` decides everything that is random in it. */
export interface WorstDayStep {
  action: Action
  choice: number
}

/** Generates a step. */
export const worstDayStepArbitrary: fc.Arbitrary<WorstDayStep> = fc.noBias(
  fc.record({
    action: fc.constantFrom(
      ...(Object.keys(ACTIONS) as Action[]).flatMap((action) => Array<Action>(WEIGHTS[action] ?? 1).fill(action)),
    ),
    choice: fc.nat(),
  }),
)

/** Takes a step. Throws an error that describes the first broken rule. */
export function takeStep(day: Day, { action, choice }: WorstDayStep): Promise<void> {
  let rest = choice
  const choose: Chooser = (items) => {
    const item = items[rest % items.length]
    rest = Math.floor(rest / Math.max(1, items.length))
    return item
  }
  return ACTIONS[action](day, choose)
}
