/** Tests `holdfast audit verify` on folder repositories whose files are altered. */
import { cp, readFile, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { expect, it } from 'vitest'
import { auditRecordKey } from '../../../../src/repository/catalog/layout.ts'
import { createAuditFixture, WRITER } from '../../../support/audit-fixture.ts'

/** Writes five records, and copies those with the numbers `copied` to the second repository. */
async function createLog(copied: number[] = []) {
  const fixture = await createAuditFixture()
  for (let day = 1; day <= 5; day++) await fixture.append(`2026-01-0${day}`, 'backup')
  const pathOf = (number: number, repository = 'hot') => join(fixture.dir, repository, auditRecordKey(WRITER, number))
  for (const number of copied) await cp(pathOf(number), pathOf(number, 'dr'))
  return { ...fixture, pathOf, verify: () => fixture.holdfast('audit', 'verify') }
}

it('accepts an intact log whose copy is still catching up, and says what it cannot detect', async () => {
  const { code, stdout } = await (await createLog([1, 2, 4])).verify()
  expect(code).toBe(0)
  expect(stdout).toContain(
    `${WRITER}: 5 records, intact (3 in dr, 5 in hot). The removal of the newest records can be detected only with Temporal`,
  )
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

it.each([[[4, 5]], [[1, 2, 3, 4, 5]]])('finds the removal of the records %j with their copies', async (removed) => {
  const { pathOf, verify } = await createLog([1, 2, 3, 4, 5])
  for (const number of removed) await rm(pathOf(number))
  const { code, stdout } = await verify()
  expect(code).toBe(7)
  expect(stdout).toContain(`the records ${removed[0]} to 5 are missing, but dr has a copy`)
})

it('finds a record that was replaced by someone with the signing key', async () => {
  const { pathOf, append, verify } = await createLog([1, 2, 3, 4, 5])
  await rm(pathOf(5))
  await append('2026-01-05', 'backup')
  const { code, stdout } = await verify()
  expect(code).toBe(7)
  expect(stdout).toContain('000005.json: it differs from the record with this number in dr')
})

it('reports a forged copy instead of trusting it', async () => {
  const { pathOf, verify } = await createLog([1])
  await writeFile(pathOf(9, 'dr'), String(await readFile(pathOf(5))).replace('"number":5', '"number":9'))
  const { code, stdout } = await verify()
  expect(code).toBe(7)
  expect(stdout).toMatch(/PROBLEM dr: .*000009\.json/)
  expect(stdout).not.toContain('missing')
})

it.each(['hot', 'dr'])('calls the log neither intact nor damaged if %s cannot be read', async (repository) => {
  const { dir, verify } = await createLog([1, 2, 4])
  await rm(join(dir, repository), { recursive: true })
  const { code, stdout } = await verify()
  expect(code).toBe(8)
  expect(stdout).toContain(`The repository ${repository} was not checked`)
  expect(stdout).not.toMatch(/intact|none is changed|DAMAGED/)
})
