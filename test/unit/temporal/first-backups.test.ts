import { type Client, WorkflowNotFoundError } from '@temporalio/client'
import { expect, it } from 'vitest'
import type { Config } from '../../../src/config/schema.ts'
import { createFirstBackupQueue } from '../../../src/temporal/first-backups.ts'

const toClock = (hours: number) => new Date(Date.now() + hours * 3_600_000).toISOString().slice(11, 16)
const LATER = { open: [`daily ${toClock(6)}-${toClock(7)}`], closed: [], timezone: 'UTC' }

/** Returns the summary of the first backups. Temporal is a stub, whose backups end with `warnings`. */
async function summarize(sources: object, warnings: object[] = []): Promise<string> {
  const handle = {
    describe: () => Promise.reject(new WorkflowNotFoundError('not found', '', undefined)),
    result: async () => ({ verification: { ok: true }, sizeBytes: 1, warnings }),
  }
  const client = {
    withAbortSignal: (_: AbortSignal, call: () => unknown) => call(),
    workflow: { start: async () => {}, getHandle: () => handle },
  } as unknown as Client
  const summary = Promise.withResolvers<string>()
  createFirstBackupQueue({
    client,
    getConfig: () => ({ sources }) as Config,
    hasRecoveryPoint: async () => false,
    report: (message) => message.startsWith('The first backups') && summary.resolve(message),
    signal: new AbortController().signal,
  })()
  return summary.promise
}

it.each([
  ['has a closed backup window', { windows: LATER }],
  ['awaits its recovery', { awaitingRecovery: true }],
])('does not say that the first backups are done if a source %s', async (_, ledger) => {
  expect(await summarize({ ledger, orders: {}, blog: {} })).toBe(
    'The first backups have ended: 2 of 3 sources backed up and verified. Not backed up yet: ledger',
  )
})

it('counts the first backups that have warnings', async () => {
  expect(await summarize({ orders: {} }, [{ id: 'not-replicated', message: 'dr does not answer' }])).toBe(
    'The first backups are done: 1 source backed up and verified, 1 with warnings',
  )
})
