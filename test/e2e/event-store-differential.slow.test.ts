/**
 * Restores lenses, rewinds and rebuilds at random, while writers and projectors run. After each step and the commands
 * that it prints, every lens must equal a fresh projection of the log, and no number may name two events.
 */
import { afterAll, beforeAll, expect, it } from 'vitest'
import { createRandom } from '../../scripts/rounds/random.ts'
import { type Ledger, LENSES, openLedger, PROJECTORS } from '../support/ledger.ts'

const SEED = Number(process.env['HOLDFAST_TEST_SEED'] ?? 1)
const DURATION_MS = Number(process.env['HOLDFAST_TEST_MINUTES'] ?? 1) * 60_000

let store: Ledger
beforeAll(async () => {
  store = await openLedger()
}, 600_000)
afterAll(() => store?.close(), 180_000)

it('keeps every lens equal to the log, and every event number unique', { timeout: DURATION_MS + 600_000 }, async () => {
  const random = createRandom(SEED)
  const pick = <T>(items: readonly T[]) => items[random(items.length)] as T
  const points = [(await store.backUp()).id]
  const transcript: string[] = []
  let paused: string | undefined

  /** Runs a command, and then the restores and rebuilds that it advises. */
  async function follow(command: string): Promise<void> {
    const { code, text } = await store.restore(command)
    transcript.push(`${command}: exit ${code}`)
    const isRefusal = text.includes('Cannot restore lens_')
    if (code !== 0 && code !== 3) expect(isRefusal, text).toBe(true)

    const advised = text.match(/holdfast (projection rebuild \w+|restore nexus \S+ --in-place --part .* --mode \w+$)/gm)
    if (advised) paused = undefined
    for (const next of new Set(advised)) await follow(next)
  }

  // The newest events are left out, because a lower number may still be uncommitted.
  const rewind = async () => {
    const recent = await store.sql('select global_seq from event_core.event_log order by 1 desc offset 50 limit 600')
    const target = pick(recent)['global_seq']
    const readLog = () => store.sql(`select * from event_core.event_log where global_seq <= ${target} order by 1`)
    const kept = await readLog()
    await follow(`restore nexus --in-place --target sequence=${target}`)
    expect(await readLog(), transcript.join('\n')).toEqual(kept)
  }
  const restoreLens = () => {
    const mode = pick(['replace', 'replace', 'upsert'])
    return follow(
      `restore nexus ${pick(points.slice(-4))} --in-place --part ${pick(Object.keys(LENSES))} --mode ${mode}`,
    )
  }
  const steps = [
    async () => void points.push((await store.backUp()).id),
    async () => void points.push((await store.backUp()).id),
    restoreLens,
    restoreLens,
    restoreLens,
    rewind,
    rewind,
    () => follow(`restore nexus ${pick(points)} --in-place`),
    () => {
      paused = undefined
      return follow(`projection rebuild ${pick(PROJECTORS)}`)
    },
  ]

  const stop = store.start([2, 3], (projector) => projector !== paused)
  try {
    for (const end = Date.now() + DURATION_MS; Date.now() < end; ) {
      paused = pick([undefined, ...PROJECTORS])
      await pick(steps)()
      await store.project(PROJECTORS.filter((projector) => projector !== paused))
      expect([await store.listWrongLenses(), store.listReusedNumbers()], transcript.join('\n')).toEqual([[], []])
    }
  } finally {
    await stop()
  }
  await store.project()
  expect(await store.listWrongLenses()).toEqual([])
  console.log(`seed ${SEED}, ${points.length} backups:\n${transcript.join('\n')}`)
})
