/** Tests `holdfast audit verify` on folder repositories whose files are altered. */
import { readFile, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { expect, it } from 'vitest'
import { createAuditActivities } from '../../../activities/runtime/audit-log.ts'
import type { Services } from '../../../activities/runtime/services.ts'
import { auditLogPrefix, numberedKey } from '../../../src/repository/catalog/layout.ts'
import { inActivity } from '../../support/activity.ts'
import { catalogOn, stranger } from '../../support/catalog.ts'
import { createAuditFixture, HOT_ID, WRITER } from './audit-fixture.ts'

/** Writes five records. With `head`, the second repository gets a head for that record. */
async function createLog(head?: number) {
  const fixture = await createAuditFixture()
  for (let day = 1; day <= 5; day++) await fixture.append(`2026-01-0${day}`, 'backup')
  const at = '2026-01-04T00:00:00Z'
  const { digest } = await catalogOn(fixture.hot).readAuditLink(WRITER, head ?? 1)
  if (head) await catalogOn(fixture.dr).publishAuditHead({ repositoryId: HOT_ID, writer: WRITER, number: head, digest, at })
  const pathOf = (number: number) => join(fixture.dir, 'hot', numberedKey(auditLogPrefix(WRITER), number))
  return { ...fixture, pathOf, verify: () => fixture.holdfast('audit', 'verify') }
}

it('accepts an intact log, and says up to which record a head covers it', async () => {
  const { code, stdout } = await (await createLog(4)).verify()
  expect(code).toBe(0)
  expect(stdout).toContain('hot, written by worker-1: 5 records, intact')
  expect(stdout).toContain('covers the records up to 4. The removal of the 1 record after it')
})

it('finds a changed and a missing record', async () => {
  const { pathOf, verify } = await createLog()
  await rm(pathOf(4))
  const changed = String(await readFile(pathOf(2))).replace('success', 'failed')
  await rm(pathOf(2))
  await writeFile(pathOf(2), changed)
  const { code, stdout } = await verify()
  expect(code).toBe(7)
  expect(stdout).toMatch(/PROBLEM hot: .*000002\.json: it was changed after it was signed/)
  expect(stdout).toContain('record 4 is missing')
})

it('cannot find missing newest records without a head, and says so', async () => {
  const { pathOf, verify } = await createLog()
  await rm(pathOf(5))
  const { code, stdout } = await verify()
  expect(code).toBe(0)
  expect(stdout).toContain('The removal of the newest records cannot be detected, because no second repository has a head')
})

it.each([[[4, 5]], [[1, 2, 3, 4, 5]]])('finds the removal of the records %j with a head', async (removed) => {
  const { pathOf, verify } = await createLog(4)
  for (const number of removed) await rm(pathOf(number))
  const { code, stdout } = await verify()
  expect(code).toBe(7)
  expect(stdout).toContain(`the newest records, ${removed[0]} to at least 4, are missing`)
})

it('reports a forged head instead of trusting it', async () => {
  const { dr, verify } = await createLog()
  await catalogOn(dr, stranger).publishAuditHead({
    repositoryId: HOT_ID,
    writer: WRITER,
    number: 9,
    digest: '',
    at: '2026-01-09T00:00:00Z',
  })
  const { code, stdout } = await verify()
  expect(code).toBe(7)
  expect(stdout).toMatch(/PROBLEM dr: .*heads.*another key signed it/)
  expect(stdout).not.toContain('are missing')
})

it('does not report success if the repository with the heads cannot be read', async () => {
  const { dir, verify } = await createLog(4)
  await rm(join(dir, 'dr'), { recursive: true })
  const { code, stdout } = await verify()
  expect(code).toBe(8)
  expect(stdout).toContain('The repository dr was not checked')
  expect(stdout).not.toContain('none is changed')
})

it('a replication stores a head in the replica repository, and keeps its record if that fails', async () => {
  const { config, hot, dr, holdfast } = await createAuditFixture()
  const catalog = async (name: string) => (name === 'offline' ? Promise.reject(new Error('timeout')) : catalogOn(name === 'hot' ? hot : dr))
  const { writeAuditRecord } = createAuditActivities({ config, catalog } as Services)
  for (const to of ['dr', 'offline'])
    await inActivity(() =>
      writeAuditRecord({ source: 'orders', workflow: 'replicate', outcome: 'success', report: { replicas: [{ to }] } }),
    )
  const { chains } = JSON.parse((await holdfast('--json', 'audit', 'verify')).stdout)
  expect(chains).toMatchObject([{ records: 2, problems: [], head: { repository: 'dr', number: 1 }, recordsAfterHead: 1 }])
})
