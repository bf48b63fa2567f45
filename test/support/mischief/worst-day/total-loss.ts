/** Loses everything but a damaged copy of the repositories, recovers from it, and compares the result with the log. */
import { cp, readdir, readFile, rm, stat, utimes, writeFile } from 'node:fs/promises'
import { basename, dirname, join } from 'node:path'
import { createCluster } from '../../../../scripts/toolbox/postgres.ts'
import { queryColumn } from '../../../../src/postgres/connection/client.ts'
import { type Contents, formatIds, hadRows, readContents } from './commit-log.ts'
import { type Day, IDS_SQL } from './day.ts'

const SEGMENT_BYTES = 1n << 20n

/** A copy of the first repository. `time` is the moment to recover, and `choose` makes a random choice. */
interface Victim {
  day: Day
  folder: string
  time: number
  choose<T>(items: readonly T[]): T | undefined
}

async function listFiles(folder: string): Promise<string[]> {
  const entries = await readdir(folder, { recursive: true, withFileTypes: true })
  return entries.flatMap((entry) => (entry.isFile() ? join(entry.parentPath, entry.name) : [])).sort()
}

/** Returns the WAL position at which the stored file starts, by the name of its folder. */
function findStartLsn(file: string): bigint | undefined {
  const [, high, low, offset = '0'] =
    /^\w{8}(\w{8})(\w{8})(?:\.(\w{8})-\w{8}\.piece)?$/.exec(basename(dirname(file))) ?? []
  if (high === undefined) return undefined
  return (BigInt(`0x${high}`) << 32n) + BigInt(`0x${low}`) * SEGMENT_BYTES + BigInt(`0x${offset}`)
}

/** Each fault returns a time up to which the first repository certainly still leads. */
export const FAULTS = {
  none: async () => Number.POSITIVE_INFINITY,
  emptied: ({ folder }) => rm(join(folder, 'holdfast'), { recursive: true }).then(() => 0),
  lost: ({ folder }) => rm(folder, { recursive: true }).then(() => 0),

  /** A copy has new upload times. */
  async copied({ folder }) {
    for (const file of await listFiles(folder)) await utimes(file, new Date(), new Date())
    return Number.POSITIVE_INFINITY
  },

  /** A lifecycle rule. A later base backup still has its WAL, but perhaps not the history of its timeline. */
  async expired({ day, folder, time, choose }) {
    const limit = choose(day.moments) ?? 0
    for (const file of await listFiles(join(folder, 'holdfast'))) if ((await stat(file)).mtimeMs < limit) await rm(file)
    const hasBase = day.bases.some(({ from, to }) => from > limit && to + 1_000 < time)
    return hasBase && (day.timeline === 1 || day.failedOverAt > limit) ? Number.POSITIVE_INFINITY : 0
  },

  async damaged({ day, folder, choose }) {
    const [first] = day.changes
    const files = (await listFiles(join(folder, 'holdfast/wal'))).filter(
      (file) => (findStartLsn(file) ?? 0n) >= (first?.lsn ?? 0n),
    )
    const file = choose(files)
    if (!file) return Number.POSITIVE_INFINITY
    const bytes = await readFile(file)
    bytes.writeInt32LE(~bytes.readInt32LE(bytes.length - 8), bytes.length - 8)
    await rm(file)
    await writeFile(file, bytes)
    return day.changes.findLast(({ lsn }) => lsn <= (findStartLsn(file) ?? 0n))?.to ?? 0
  },
} satisfies Record<string, (victim: Victim) => Promise<number>>

interface SourceResult {
  source: string
  summary: string
  warnings: { id: string }[]
}

/** Runs `recover` against a new server, and checks what it says of each database that it has restored. */
async function recover(day: Day, copies: string, args: string[]) {
  const server = await createCluster({ settings: { max_slot_wal_keep_size: '1GB' } })
  const folder = join(copies, `recovered-${++day.counter}`)
  try {
    const result = await day.run(
      ...['recover', day.kit.file, '--passphrase-file', day.kit.passphraseFile, '--server', server.connection()],
      ...['--into', folder, '--to', 'holdfast-config=keep', ...args],
      ...['hot', 'dr'].flatMap((name) => ['--repository', `${name}=${join(copies, name)}`]),
    )
    const sources: SourceResult[] = result.value.sources ?? []
    const contents: Contents = new Map()
    for (const { source, summary, warnings } of sources) {
      const period = parseClaim(summary)
      if (!period || !day.changes.some(({ database }) => database === source)) continue
      const ids = await queryColumn(server.connection(source), IDS_SQL).then(
        (rows) => rows.map(Number),
        () => undefined,
      )
      day.comparisons++
      const histories = [day, ...(warnings.some(({ id }) => id === 'forked-history') ? day.lost : [])]
      if (!histories.some(({ changes }) => hadRows(changes, source, ids, period)))
        throw new Error(`recover says of ${source} "${summary}", but it has ${formatIds(ids)}: ${result.text}`)
      if (ids) contents.set(source, ids)
    }
    return { ...result, folder, contents, warnings: sources.flatMap(({ warnings }) => warnings.map(({ id }) => id)) }
  } finally {
    await server.destroy()
  }
}

/** Returns the period of the data that a summary claims. The ID of a dump has only the second in which it began. */
function parseClaim(summary: string): { from: number; to: number } | undefined {
  const time = Date.parse(/^restored the state of (\S+)/.exec(summary)?.[1] ?? '')
  if (!Number.isNaN(time)) return { from: time - 2, to: time + 2 }
  const dump = /^restored (\d{4})(\d\d)(\d\d)_(\d\d)(\d\d)(\d\d)_.*/
  const start = Date.parse(summary.replace(dump, '$1-$2-$3T$4:$5:$6Z'))
  return dump.test(summary) ? { from: start, to: start + 5_000 } : undefined
}

/** Returns each alternative that the output advises, as options of `recover`. */
const listAdvice = (text: string): string[][] =>
  [
    ...new Set(
      [...text.matchAll(/(?:add|use) (--time \d\S+Z|(?:--(?:point|to) [\w-]+=\w+ ?)+)/g)].map(([, one]) => one),
    ),
  ].map((options = '') => options.trim().split(' '))

/** The fault of the first repository, and the moment to recover. By default, the last commit. */
interface TotalLoss {
  fault: keyof typeof FAULTS
  moment: number | undefined
  choose: Victim['choose']
}

/**
 * Recovers from a copy of the repositories that has a fault.
 *
 * @throws An error that names the broken rule.
 */
export async function loseEverything(day: Day, loss: TotalLoss): Promise<void> {
  const copies = join(day.site.home, `copies-${++day.counter}`)
  await day.awaitStored()
  await day.primary.stop()
  for (const [name, folder] of Object.entries(day.folders))
    await cp(folder, join(copies, name), { recursive: true, preserveTimestamps: true })
  try {
    await checkRecovery(day, copies, loss)
  } finally {
    await rm(copies, { recursive: true, force: true })
    await day.primary.start()
  }
}

async function checkRecovery(day: Day, copies: string, { fault, moment, choose }: TotalLoss): Promise<void> {
  const time = moment ?? Date.now()
  const reach = await FAULTS[fault]({ day, folder: join(copies, 'hot'), time, choose })
  const asked = moment === undefined ? [] : ['--time', new Date(moment).toISOString()]
  day.say(`${fault}, complete up to ${reach}`)
  const first = await recover(day, copies, asked)

  // It warns or fails exactly if it restored less than was asked.
  const expected = readContents(day.changes, time)
  const incomplete = [...expected].filter(([name, ids]) => formatIds(first.contents.get(name)) !== formatIds(ids))
  const isLossReported = !first.isDone || first.warnings.some((id) => id === 'wal-missing' || id === 'lost-writes')
  if (incomplete.length > 0 && (!isLossReported || first.code === 0))
    throw new Error(`recover reports no loss, but ${incomplete[0]?.[0]} is incomplete: ${first.text}`)

  // Only a later commit shows that nothing was committed up to a moment.
  const isProvable = moment === undefined || day.changes.some(({ from }) => from > moment)
  if (incomplete.length === 0 && ['none', 'copied'].includes(fault) && isProvable && isLossReported)
    throw new Error(`recover reports a loss, but has restored everything: ${first.text}`)

  // Each advice works, and the best of them restores what the repositories have.
  const results = [first]
  for (const advice of incomplete.length > 0 ? listAdvice(first.text) : []) {
    const result = await recover(day, copies, advice[0] === '--time' ? advice : [...asked, ...advice])
    if (!result.isDone && listAdvice(result.text).length === 0)
      throw new Error(`The advice ${advice.join(' ')} does not work: ${first.text}\n${result.text}`)
    results.push(result)
  }
  const period = { from: Math.min(time, Math.max(reach, day.replicatedAt)), to: time }
  for (const name of [...readContents(day.changes, period.from).keys()].filter((one) => expected.has(one)))
    if (!results.some(({ contents }) => contents.has(name) && hadRows(day.changes, name, contents.get(name), period)))
      throw new Error(
        `The repositories have ${name} up to ${new Date(period.from).toISOString()}, but no advice leads there: ${first.text}`,
      )

  // A dump that is listed as verified can be restored.
  if (fault !== 'expired') return
  const listed = await day.run('--config', join(first.folder, 'holdfast.yaml'), 'point', 'list', 'orders', '--verified')
  const id: string | undefined = listed.value.points?.at(-1)?.id
  const result = id && (await recover(day, copies, ['--point', `orders=${id}`, '--time', new Date(time).toISOString()]))
  if (result && !result.contents.has('orders')) throw new Error(`${id} is listed as verified, but: ${result.text}`)
}
