/**
 * Tests pgBackRest backups that never became a recovery point. They are deleted, no later backup builds on them, and
 * backups of recovery points are unaffected.
 */
import { afterAll, beforeAll, expect, test } from 'vitest'
import type { PointKind } from '../../../src/core/points/ids.ts'
import { openStanza } from '../../../src/drivers/postgres-physical/pgbackrest/stanza.ts'
import { createArtifactSink } from '../../../src/repository/stream/artifact-sink.ts'
import { createPhysicalSource, type PhysicalSource, quiet, STANZA } from '../../support/physical.ts'
import { warningsOf } from '../../support/warnings.ts'

let source: PhysicalSource
beforeAll(async () => {
  source = await createPhysicalSource({ config: { barrier: false } })
})
afterAll(async () => source?.destroy())

const engine = () => openStanza({ pgbackrestConfig: source.configFile, stanza: STANZA })
const labels = async () => (await engine().info()).backups.map(({ label }) => label)
const labelOf = async (id: string) =>
  (await engine().info()).backups.find(({ pointId }) => pointId === id)?.label as string

const capture = (id: string, kind: PointKind, recordedLabels: string[], context = quiet()) => {
  const sink = createArtifactSink({
    store: source.store,
    prefix: `${id}/`,
    attempt: 1,
    recipients: [source.identity.recipient],
  })
  return source.driver.backup(context, { id, kind, attempt: 1, recordedLabels }, sink)
}

/** Runs a backup that fails right after pgBackRest has finished, and returns its label. */
async function createAbandonedBackup(id: string, kind: PointKind, known: string[]): Promise<string> {
  const stopping = new AbortController()
  const onProgress = ({ phase }: { phase: string }) =>
    phase === 'restore point' && stopping.abort(new Error('stopped after the backup'))
  await expect(
    capture(id, kind, known, { signal: stopping.signal, onProgress: (progress) => void onProgress(progress) }),
  ).rejects.toThrow()
  return labelOf(id)
}

test('the next backup deletes an abandoned sole full backup and does not build on it', async () => {
  const left = await createAbandonedBackup('first', 'full', [])
  expect(left).toBeTruthy()
  await source.driver.externalRepository.discard(quiet(), 'first', [])
  expect(await labels(), 'pgBackRest keeps its last full backup').toEqual([left])

  const next = await capture('second', 'incremental', [])
  expect(next.reference?.type).toBe('full')
  expect(warningsOf(next).join()).toContain(left)
  expect(await labels()).toEqual([next.reference?.label])
})

test('discards an abandoned incremental backup immediately and idempotently', async () => {
  const base = await labelOf('second')
  const left = await createAbandonedBackup('third', 'incremental', [base])
  expect(await labels()).toEqual([base, left])
  expect(await source.driver.externalRepository.dependents(quiet(), base)).toEqual([left])
  await source.driver.externalRepository.discard(quiet(), 'third', [])
  await source.driver.externalRepository.discard(quiet(), 'third', [])
  expect(await labels()).toEqual([base])
})

test('does not discard a backup that belongs to a recovery point with the same ID', async () => {
  const base = await labelOf('second')
  await source.driver.externalRepository.discard(quiet(), 'second', [base])
  expect((await engine().info()).backups).toMatchObject([{ label: base }])
  expect((await engine().info()).backups[0]?.isOrphan).toBe(false)
})

test('builds incremental and differential backups on known backups, and takes a full backup otherwise', async () => {
  const base = await labelOf('second')
  expect((await capture('fourth', 'incremental', [base])).reference).toMatchObject({
    type: 'incremental',
    dependsOn: [base],
  })
  // The fourth backup belongs to no recovery point. An incremental backup would build on it, but a differential would
  // not.
  expect((await capture('fifth', 'differential', [base])).reference).toMatchObject({
    type: 'differential',
    dependsOn: [base],
  })
  const sixth = await capture('sixth', 'incremental', [base])
  expect(sixth).toMatchObject({
    reference: { type: 'full', dependsOn: [] },
    warnings: [{ id: 'base-unusable', message: expect.stringContaining(await labelOf('fifth')) }],
  })
})

test('takes a full backup instead of an incremental if the newest full backup was discarded', async () => {
  const known = [await labelOf('sixth')]
  await createAbandonedBackup('seventh', 'full', known)
  await source.driver.externalRepository.discard(quiet(), 'seventh', known)
  expect(await capture('eighth', 'incremental', known)).toMatchObject({
    reference: { type: 'full' },
    warnings: [
      { id: 'base-unusable', message: expect.stringContaining('a full backup was taken instead of incremental') },
    ],
  })
})
