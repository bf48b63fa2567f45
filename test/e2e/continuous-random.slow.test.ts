/**
 * Streams through random faults while a client logs its commits, and compares recoveries to random moments with that log.
 * By default, each fault happens once. HOLDFAST_TEST_MINUTES repeats them, and HOLDFAST_TEST_SEED repeats a run.
 */
import { glob, readdir, readFile, rename, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { setTimeout as delay } from 'node:timers/promises'
import { expect, it } from 'vitest'
import { createRandom } from '../../scripts/rounds/random.ts'
import { type ContinuousInstallation, openContinuous } from '../support/continuous.ts'
import { loseSlot, promoteInPlace } from '../support/wal-stream.ts'
import { until } from '../../src/util/concurrency/wait.ts'

const SEED = Number(process.env['HOLDFAST_TEST_SEED'] ?? Date.now() % 1_000_000)
const DURATION_MS = Number(process.env['HOLDFAST_TEST_MINUTES'] ?? 0) * 60_000
const MOMENTS = DURATION_MS > 0 ? 20 : 3
const WAIT = { timeoutMs: 300_000, everyMs: 1_000 }

/** Inserts about ten rows a second. The index in `log` is the row's ID. Without `committedAt`, the outcome is unknown. */
function startClient({ cluster }: ContinuousInstallation) {
  const log: { sentAt: number; committedAt?: number }[] = []
  let isStopped = false
  const running = (async () => {
    while (await delay(100, !isStopped)) {
      const entry = { sentAt: Date.now() }
      await cluster.query(`insert into invoices values (${log.push(entry) - 1}, repeat('x', 1500))`, 'orders').then(
        () => Object.assign(entry, { committedAt: Date.now() }),
        () => {},
      )
    }
  })()
  return {
    log,
    awaitWrites: (count: number, from = log.length) =>
      until(() => log.length > from + count, { ...WAIT, label: 'writes' }),
    async stop() {
      isStopped = true
      await running
    },
  }
}

/** Damages the data or the record of one of the newest pieces, which a stopped receiver compares at its next start. */
async function damagePiece(repository: string, random: (below: number) => number): Promise<void> {
  const pieces = (await Array.fromAsync(glob(join(repository, 'holdfast/wal/v1/*/*/*/*.piece')))).sort()
  const open = pieces.filter((piece) => piece.split('.').at(-3) === pieces.at(-1)?.split('.').at(-3))
  const piece = open[random(open.length)]
  if (!piece) throw new Error('the open segment has no piece')
  const names = await readdir(piece)
  const file = join(piece, names[random(names.length)] ?? '')
  const bytes = await readFile(file)
  const changed = Buffer.from(bytes.map((byte, at) => (at === 100 ? byte ^ 1 : byte)))
  const damaged = [Buffer.alloc(0), changed, undefined][random(3)]
  await rm(file)
  if (damaged) await writeFile(file, damaged)
}

function listFaults(
  site: ContinuousInstallation,
  client: ReturnType<typeof startClient>,
  random: (below: number) => number,
) {
  const { cluster } = site
  const repository = join(site.home, 'repository')
  const stopAndDamage = async () => {
    const hasPiece = async () =>
      (await Array.fromAsync(glob(join(repository, 'holdfast/wal/v1/*/*/*/*.piece/wal.json')))).length > 0
    // The segment may be completed, and its pieces deleted, before the worker is killed.
    for (; ; await site.start()) {
      await until(hasPiece, { ...WAIT, label: 'a piece' })
      await site.kill()
      if (await hasPiece()) return damagePiece(repository, random)
    }
  }
  return Object.entries({
    async 'deleted temporary files'() {
      for (const name of await readdir(site.tempDir))
        await rm(join(site.tempDir, name), { recursive: true, force: true })
    },
    'damaged piece': () => stopAndDamage().then(site.start),
    'killed worker': () => site.kill().then(site.start),
    restart: () => cluster.stop().then(cluster.start),
    crash: () => cluster.stop('immediate').then(cluster.start),
    promotion: () => promoteInPlace(cluster),
    async 'unreachable store'() {
      await rename(repository, `${repository}-away`)
      await client.awaitWrites(100)
      await rename(`${repository}-away`, repository)
    },
    async 'lost slot'() {
      await (random(2) === 0 ? site.kill() : stopAndDamage())
      await loseSlot(cluster)
      for (let round = 0; round < 10; round++) {
        await cluster.query(`select pg_logical_emit_message(true, 'test', repeat('x', 8000000))`)
        await cluster.query('checkpoint')
      }
      expect(
        (await readdir(join(cluster.dataDir, 'pg_wal'))).filter(({ length }) => length === 24).length,
      ).toBeLessThan(40)
      await site.start()
    },
  })
}

/** Waits until a recovery window reaches the present, which needs a new base backup after a gap. */
async function awaitProtection(site: ContinuousInstallation): Promise<void> {
  const since = new Date().toISOString()
  await site.catchUp()
  const isProtected = async () => (await site.readStatus()).window?.windows.some(({ to }) => to.time > since)
  await until(isProtected, { ...WAIT, label: 'a window that reaches the present' })
  const isIdle = async () => JSON.parse((await site.cli('status', '--json')).stdout).running.length === 0
  await until(isIdle, { ...WAIT, label: 'the end of the base backup' })
}

it.concurrent.for(DURATION_MS > 0 ? ([15, 18] as const) : ([18] as const))(
  `recovers PostgreSQL %i to random moments, with the seed ${SEED}`,
  { timeout: DURATION_MS + 1_800_000 },
  async (version, { onTestFinished }) => {
    const random = createRandom(SEED + version)
    const site = await openContinuous({ version: version === 15 ? undefined : version })
    onTestFinished(site.close)
    await site.install()
    const client = startClient(site)
    onTestFinished(client.stop)

    const counts: Record<string, number> = {}
    for (const end = Date.now() + DURATION_MS; Date.now() < end || Object.keys(counts).length === 0; )
      for (const faults = listFaults(site, client, random); faults.length > 0; )
        for (const [name, inject] of faults.splice(random(faults.length), 1)) {
          await client.awaitWrites(random(60))
          await inject()
          await awaitProtection(site)
          counts[name] = (counts[name] ?? 0) + 1
        }

    // The worker and the server are lost at once.
    await client.awaitWrites(random(80))
    await site.kill()
    const lostAt = Date.now()
    await site.cluster.destroy()
    await client.stop()
    await site.start()

    const compare = (ids: number[], at: number) => {
      const found = new Set(ids)
      const isWrong = ({ sentAt, committedAt = Infinity }: (typeof client.log)[number], id: number) =>
        found.has(id) ? sentAt > at : committedAt < at
      expect(client.log.filter(isWrong), new Date(at).toISOString()).toEqual([])
    }
    const last = await site.recover('--target', 'end-of-log')
    const recoveredUntil = client.log[last.at(-1) ?? 0]?.sentAt ?? 0
    compare(last, recoveredUntil)

    const { windows = [], gaps = [] } = (await site.readStatus()).window ?? {}
    const isReported = (at: number) =>
      windows.some((window) => Date.parse(window.from.time) + 1_000 <= at && at <= Date.parse(window.to.time))
    const startedAt = client.log[0]?.sentAt ?? 0
    const refusals: string[] = []
    let compared = 0
    while (compared < MOMENTS && refusals.length < MOMENTS) {
      const at = startedAt + random(lostAt - startedAt)
      if (!isReported(at)) continue
      const ids = await site
        .recover('--time', new Date(at).toISOString())
        .catch((error) => void refusals.push(String(error)))
      if (!ids) continue
      compare(ids, at)
      compared++
    }
    const summary = {
      version,
      ...counts,
      refusals,
      gaps: gaps.length,
      commits: last.length,
      lostMs: lostAt - recoveredUntil,
    }
    process.stdout.write(`${JSON.stringify(summary)}\n`)

    // A window ends with its last upload. A time between its last commit and that upload is refused.
    expect(refusals.filter((error) => !error.includes('WAL ends before the target'))).toEqual([])
    expect(compared).toBe(MOMENTS)
  },
)
