/** Tests the recoveries of an event store through the command line. The tests build on each other. */
import { afterAll, beforeAll, describe, expect, it, onTestFinished } from 'vitest'
import { queryValue } from '../../src/postgres/connection/client.ts'
import { findConfirmation, type Ledger, openLedger } from '../support/ledger.ts'

let store: Ledger
const SHARED = '--part lens_rel --part lens_sem --part lens_emo'
const findPointId = (text: string) => /\d{8}_\d{6}\w*?_(manual|recovered|post_restore)/.exec(text)?.[0]

async function write(count: number, projectors?: string[]): Promise<number> {
  await store.append(2, count)
  const last = await store.append(3, count)
  await store.project(projectors)
  return last
}
async function expectRightLenses(): Promise<void> {
  await store.project()
  expect(await store.listWrongLenses()).toEqual([])
}

beforeAll(async () => {
  store = await openLedger()
}, 600_000)
afterAll(() => store?.close(), 180_000)

describe('a lens and its watermarks', { timeout: 300_000 }, () => {
  let id: string

  it('are refused without the lenses that share a projector, with the command that restores each watermark row', async () => {
    id = (await store.backUp()).id
    await write(20)
    const refused = await store.restore(`restore nexus ${id} --in-place --part lens_rel --mode replace`)
    const command = `holdfast restore nexus ${id} --in-place ${SHARED} --mode replace`
    expect(refused.text).toContain(command)

    const { code, text } = await store.restore(command)
    expect([code, text]).toEqual([0, expect.stringContaining('rel continues from its 3 watermarks, between 5 and 205')])
    await expectRightLenses()
  })

  it('warn if an upsert keeps later rows, with the command that repairs them', async () => {
    const { code, text } = await store.restore(`restore nexus ${id} --in-place --part lens_graph --mode upsert`)
    const marks = `select last_processed_seq::int as n from event_core.projector_watermarks where projector_name = 'graph' order by 1`
    expect([code, await store.sql(marks)]).toEqual([3, [{ n: 5 }, { n: 105 }, { n: 205 }]])
    await store.restore(/idempotent: (holdfast .*)/.exec(text)?.[1] ?? text)
    await expectRightLenses()
  })

  it('keep a watermark that has passed an open transaction of another world', async () => {
    await store.append(2, 1, async () => {
      await store.append(3, 2)
      await store.project()
      id = (await store.backUp()).id
    })
    expect(await store.restore(`restore nexus ${id} --in-place --part lens_graph --mode replace`)).toMatchObject({
      code: 0,
    })
    await expectRightLenses()
  })
})

describe('a rewind', { timeout: 400_000 }, () => {
  let target: number
  let before: string
  let rewound: Awaited<ReturnType<Ledger['restore']>>
  let onInstance: string

  beforeAll(async () => {
    // The projector sem stays before the target.
    await store.project()
    target = await write(10, ['rel', 'graph'])
    await write(400, ['rel', 'graph'])
    before = (await store.backUp()).id
    await write(5, ['rel', 'graph'])
    await store.backUp()
    await write(3, ['rel', 'graph'])
    onInstance = (await store.run(`restore nexus --target sequence=${target}`)).text
    await store.site.discardInstances('nexus')

    const preview = (await store.run(`restore nexus --in-place --target sequence=${target}`)).text
    const stop = store.start([2, 3], () => false)
    const confirmed = findConfirmation(preview) ?? preview
    rewound = { ...(await store.run(confirmed).finally(stop)), preview }
  }, 400_000)

  it('previews the events that go and the lenses that are emptied', () => {
    expect(rewound.preview).toContain(`816 events after event ${target}`)
    expect(rewound.preview).toContain('All rows of lens_rel, lens_sem, lens_emo, lens_graph')
  })

  it('uses the same backup in place and for an instance, whose advice leaves the live system alone', () => {
    expect([findPointId(rewound.preview), findPointId(onInstance)]).toEqual([before, before])
    expect(onInstance).not.toMatch(/projection rebuild|copy-back/)
  })

  it('reuses no number of a writer that runs until the swap', async () => {
    await write(500, [])
    expect([rewound.code, store.listReusedNumbers()], rewound.text).toEqual([0, []])
  })

  it('empties a lens that is behind the target but shares a projector', () => expectRightLenses())

  it('makes a lens with removed events unusable, also after the log has grown past it', async () => {
    const { code, text } = await store.restore(`restore nexus ${before} --in-place --part lens_graph --mode replace`)
    expect([code === 0, text]).toEqual([false, expect.stringContaining('holdfast projection rebuild graph')])
    await expectRightLenses()
  })

  it('keeps a later rewind in the current history, unless a recovery point is named', async () => {
    onTestFinished(() => store.site.discardInstances('nexus'))
    const removed = `--target sequence=${target + 10}`
    await store.backUp()
    const { code, text } = await store.run(`restore nexus ${removed}`)
    expect([code, text]).toEqual([3, expect.stringContaining(`so the log ends at ${target}`)])
    expect((await store.run(`restore nexus ${before} ${removed}`)).text).toContain('Removed events can come back')
  })

  it('is no accident for the next backup, and neither is a rebuild, which says what it saw', async () => {
    const history = (await store.run('point list nexus')).text + (await store.run('status')).text
    expect(history + (await store.backUp()).text).not.toMatch(/accident|shrank/)

    const { text } = await store.run('projection rebuild graph')
    expect(text).toContain(`rebuilt graph: graph has caught up to event ${await store.lastEvent()} with 3 watermarks`)
    expect(await store.backUp()).toMatchObject({ code: 0, text: expect.not.stringContaining('accident') })
  })

  it('still notices a lens that was emptied by accident', async () => {
    await store.sql('truncate lens_graph.balance')
    expect((await store.backUp()).text).toContain('lens_graph.balance shrank')
    await store.run('projection rebuild graph')
  })

  it('is also recognized if it was made by hand, and the numbers name other events now', async () => {
    const last = await write(2)
    const { id } = await store.backUp()
    await store.sql(`update event_core.event_log set event_id = gen_random_uuid() where global_seq = ${last}`)
    const { text } = await store.restore(`restore nexus ${id} --in-place --part lens_graph --mode replace`)
    expect(text).toContain(`the number ${last} names another event`)
  })
})

describe('other restores', { timeout: 400_000 }, () => {
  it('reuse no number offline either', async () => {
    const { id } = await store.backUp()
    await write(3)
    const command = `restore nexus ${id} --in-place --offline`
    const confirmation = /--confirm \S+/.exec((await store.run(command)).text)?.[0]
    const { code, text } = await store.run(`${command} ${confirmation}`)
    await write(10)
    expect([code, store.listReusedNumbers()], text).toEqual([0, []])
    await store.backUp()
  })

  it('find a mistake in the WAL, and warn of a copy-back into a lens', async () => {
    onTestFinished(() => store.site.discardInstances('nexus'))
    await store.sql('delete from lens_graph.balance where world_id = 2')
    const { code, text } = await store.run('restore nexus --table lens_graph.balance')
    expect([code, text]).toEqual([3, expect.stringMatching(/transaction \d+ deleted/)])
    const copied = await store.restore(/holdfast instance copy-back .*/.exec(text)?.[0] ?? text)
    for (const output of [text, copied.text]) expect(output).toContain('After it: holdfast projection rebuild graph')
    await store.run('projection rebuild graph')
  })
})

describe('an event that is newer than the last dump', { timeout: 400_000 }, () => {
  it('gets the advice to take a backup if the source has no WAL', async () => {
    await store.backUp('nexus-dumps')
    const event = await write(2)
    for (const place of ['', ' --in-place'])
      expect((await store.run(`restore nexus-dumps --target sequence=${event}${place}`)).text).toContain(
        'holdfast backup nexus-dumps',
      )
  })

  it('is recovered from the WAL to a new instance', async () => {
    onTestFinished(() => store.site.discardInstances('nexus'))
    const event = await write(2)
    await write(2)
    const { stdout, stderr } = await store.site.cli('restore', 'nexus', '--target', `sequence=${event}`, '--json')
    const { connection } = JSON.parse(stdout || JSON.stringify({ connection: stderr }))
    expect(await queryValue(connection, 'select max(global_seq)::int from event_core.event_log')).toBe(event)
  })

  it('does not come from a backup or from WAL that a rewind has left behind', async () => {
    const event = await write(2)
    const removed = await write(2)
    await store.backUp()
    await store.restore(`restore nexus --in-place --target sequence=${event}`)
    const { text } = await store.restore(`restore nexus --in-place --target sequence=${removed}`)
    expect([await store.lastEvent(), text]).toEqual([event, expect.stringContaining('from before that restore')])
  })

  it('is recovered from the WAL in place, although the log was truncated since', async () => {
    const event = await write(2)
    await write(2)
    await store.sql('truncate event_core.event_log cascade')
    await store.append(2, 1)
    const { code, text } = await store.restore(`restore nexus --in-place --target sequence=${event}`)
    expect([code, await store.lastEvent()], text).toEqual([0, event])
    await write(5)
    await expectRightLenses()
    expect(store.listReusedNumbers()).toEqual([])
  })
})

describe('the backup of the log', { timeout: 400_000 }, () => {
  it('is degraded by a missing lens, and can be rewound', async () => {
    onTestFinished(() => store.site.discardInstances('nexus'))
    const event = await write(1)
    await write(1)
    await store.sql('drop schema lens_graph cascade')
    const { code, text, id } = await store.backUp()
    expect([code, text]).toEqual([3, expect.stringContaining('no table matches lens_graph.*')])
    expect((await store.run(`restore nexus ${id} --target sequence=${event}`)).text).toContain(
      'has no tables of lens_graph',
    )
  })

  it('is degraded by a missing outbox, and passes its verification', async () => {
    await store.sql('drop table event_core.outbox')
    const { code, id } = await store.backUp()
    const verified = await store.run(`verify nexus ${id} --depth full`)
    expect([code, verified.text]).toEqual([3, expect.not.stringContaining('FAILED')])
  })

  it('warns that numbers may be reused if it replaces a database whose log is gone', async () => {
    const { id } = await store.backUp('nexus-dumps')
    await store.sql('drop table event_core.event_log')
    const { code, text, preview } = await store.restore(`restore nexus-dumps ${id} --in-place`)
    const warning = expect.stringContaining('event numbers may be reused')
    expect([code, preview, text]).toEqual([3, warning, warning])
  })
})
