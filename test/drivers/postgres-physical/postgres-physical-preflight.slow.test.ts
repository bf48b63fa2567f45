/** Tests the preflight checks of a physical source, with a real cluster and real pgBackRest. */
import { afterAll, beforeAll, expect, test } from 'vitest'
import { createPhysicalSource, type PhysicalSource, quiet } from '../../support/physical.ts'

let source: PhysicalSource
beforeAll(async () => {
  source = await createPhysicalSource()
  await source.take('first', 'incremental')
})
afterAll(() => source?.destroy())

test('preflight passes for a cluster with working archiving, and warns about an unavailable extension', async () => {
  const { checks, versions, estimateBytes } = await source.driver.preflight(quiet())
  expect(checks.filter(({ ok }) => !ok)).toEqual([])
  expect(checks.map(({ name }) => name)).toEqual(
    expect.arrayContaining([
      'wal_level',
      'archive_mode',
      'archive_command',
      'archive_timeout',
      'archiver',
      'stanza',
      'data_checksums',
    ]),
  )
  expect(versions.pgbackrest).toMatch(/^\d/)
  expect(estimateBytes).toBeGreaterThan(1_000_000)
  await source.cluster.query('create database other template postgres strategy file_copy')
  await source.cluster.query(`update pg_extension set extname = 'not_installed'`, 'other')
  const later = await source.driver.preflight(quiet()).finally(() => source.cluster.query('drop database other'))
  expect(later.checks.filter(({ ok }) => !ok)).toMatchObject([
    { required: false, detail: expect.stringContaining('not_installed') },
  ])
})
