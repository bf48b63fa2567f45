/**
 * Applies a difference to the warm standby of each extension's sample, promotes it, and uses it as an application
 * would.
 */
import { afterAll, beforeAll, expect, it } from 'vitest'
import { EXTENSION_SERVER_SETTINGS, type ExtensionSample, SAMPLES, answerOf } from '../support/extension-samples.ts'
import { type StandbyLab, openStandbyLab } from '../support/warm-standby.ts'

const samples = Object.entries<ExtensionSample>(SAMPLES).filter(
  ([, { versions, isLostByDump }]) => versions.includes(18) && !isLostByDump,
)
let lab: StandbyLab

beforeAll(async () => {
  const sources = Object.fromEntries(samples.map(([name]) => [name, { warmStandby: { server: 'root' } }]))
  lab = await openStandbyLab({
    sources,
    version: '18-extensions',
    sourceVersion: '18-extensions',
    settings: EXTENSION_SERVER_SETTINGS,
  })
  await lab.primary.query('alter role backup superuser')
})
afterAll(() => lab?.close())

it.each(samples)('%s answers like the source after a promotion', async (name, { create, use }) => {
  await lab.primary.query(create, name)
  await lab.backUp(name)
  await lab.primary.query(use, name)
  const { method, reason } = await lab.backUp(name)
  if (method === 'rebuild') expect(reason).toBe('the schema has changed')

  // The server allows pg_cron only in a database that already has its final name.
  const { warnings } = await lab.promote(name)
  if (name === 'pg_cron')
    return expect(warnings).toMatchObject([{ message: expect.stringContaining('create extension pg_cron') }])
  // The sample of TimescaleDB drops its first chunk, about which a restore warns too.
  const droppedChunk = { id: 'source-shrank', message: expect.stringContaining('_chunk vanished') }
  expect(warnings).toEqual(name === 'timescaledb' ? [droppedChunk] : [])
  expect(await answerOf(lab.dr.connection(name), use)).toEqual(await answerOf(lab.primary.connection(name), use))
})
