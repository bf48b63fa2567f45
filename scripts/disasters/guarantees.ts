/** Compares what Holdfast reported with what the writers observed. Each function throws if a guarantee was broken. */
import { readFile } from 'node:fs/promises'
import { join } from 'node:path'
import type { LostWrites, SwitchReport } from '../../src/contract/failover.ts'
import { listOpenAlarms, readPages } from './operator.ts'
import { queryHost, s3Request, type SiteName, type TestBed, WRITERS } from './setup.ts'

/** A commit that a server acknowledged to a writer, at the time `at` in epoch milliseconds. */
export interface Commit {
  id: number
  at: number
  writer: (typeof WRITERS)[number]
}

/** The events of one scenario that the guarantees depend on. Times are in epoch milliseconds. */
export interface ScenarioRecord {
  startedAt: number
  attestedAt?: number
  switches: SwitchReport[]
  exports: LostWrites[]
}

/** The time by which a writer's log entry can be later than its commit on a busy machine. */
const LOG_DELAY_MS = 1_000

/** Returns the commits that were acknowledged since the time `since`, oldest first. */
export async function readCommits({ dir }: TestBed, since = 0): Promise<Commit[]> {
  const read = async (writer: Commit['writer']) => {
    const log = await readFile(join(dir, `${writer}.writes`), 'utf8')
    return [...log.matchAll(/^a (\d+) (\d+)\n/gm)].map(([, id, at]) => ({ id: Number(id), at: Number(at), writer }))
  }
  return (await Promise.all(WRITERS.map(read)))
    .flat()
    .filter(({ at }) => at >= since)
    .sort((a, b) => a.at - b.at)
}

/** Returns the commits whose IDs are not among `ids`, which has one ID on each line. */
export function findMissing(commits: readonly Commit[], ids: string): Commit[] {
  const present = new Set(ids.split('\n').map((line) => Number.parseInt(line, 10)))
  return commits.filter(({ id }) => !present.has(id))
}

/**
 * Checks all guarantees after a scenario, when `primary` is the only primary. Returns the number of lost and exported
 * commits.
 */
export async function checkGuarantees(bed: TestBed, record: ScenarioRecord, primary: SiteName): Promise<number> {
  const commits = await readCommits(bed, record.startedAt)
  const lost = findMissing(commits, await queryHost(await bed.findServer(primary), 'select id from writes'))
  const unexported = findMissing(lost, await readExportedRows(bed, record.exports))
  if (unexported.length > 0)
    throw new Error(`${unexported.length} acknowledged commits are missing and were not exported`)
  checkReportedLoss(lost, record.switches)
  const garbled = (await readPages(bed)).find((page) =>
    /\b(undefined|NaN)\b|\[object /.test(`${page.title} ${page.summary}`),
  )
  if (garbled) throw new Error(`A notification is garbled: ${garbled.title}: ${garbled.summary}`)
  await checkSinglePrimary(bed, commits, record)
  return lost.length
}

/** Reads the exported rows with stock tools, from whichever bucket has them. */
async function readExportedRows({ hosts }: TestBed, exports: readonly LostWrites[]): Promise<string> {
  const read = (key: string) =>
    `(${s3Request('east', `holdfast/${key}`)} || ${s3Request('west', `holdfast/${key}`)}) | age -d -i /etc/holdfast/identity.txt | zstd -d`
  return (await hosts.control.shell(exports.flatMap(({ exported }) => exported.map(read)).join('\n'))).stdout
}

function checkReportedLoss(lost: readonly Commit[], switches: readonly SwitchReport[]): void {
  const [first, last] = [lost[0], lost.at(-1)]
  if (!first || !last) return
  const lostSeconds = (last.at - first.at - LOG_DELAY_MS) / 1000
  const admitsLoss = ({ loss, measurement: { rpo } }: SwitchReport) =>
    !loss.isZero &&
    rpo.rows === undefined &&
    (rpo.seconds === undefined ? rpo.met !== true : rpo.seconds > Math.max(0, lostSeconds))
  if (switches.some(admitsLoss)) return
  const reported = JSON.stringify(switches.map(({ measurement }) => measurement.rpo))
  throw new Error(
    `${lost.length} commits of ${(last.at - first.at) / 1000} s were lost, but Holdfast reported less: ${reported}`,
  )
}

/** Returns the commits that one site acknowledged between two commits of the other site, all within a few seconds. */
export function findOverlaps(commits: readonly Commit[]): Commit[] {
  const local = commits.filter(({ writer }) => writer !== 'client')
  return local.filter(({ writer }, index) => {
    const [before, after] = [local[index - 1], local[index + 1]]
    return before && after && before.writer !== writer && after.writer !== writer && after.at - before.at < 2_000
  })
}

async function checkSinglePrimary(
  bed: TestBed,
  commits: readonly Commit[],
  { attestedAt }: ScenarioRecord,
): Promise<void> {
  const pages = await readPages(bed)
  for (const { at } of findOverlaps(commits)) {
    const problem = `Both sites accepted writes at ${new Date(at).toISOString()}`
    if (attestedAt === undefined || at < attestedAt) throw new Error(`${problem}, without an attested fence`)
    if (listOpenAlarms(pages, at).length === 0) throw new Error(`${problem}, and no P1 incident was open`)
  }
}
