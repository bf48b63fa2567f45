/** A full verification restores every dump of a recovery point, not only the dump that a restore prefers. */
import { readFile, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, expect, it } from 'vitest'
import type { ArtifactSource } from '../../src/repository/stream/artifact-source.ts'
import { contextFor, failures, nextRequest, takePoint } from '../conformance/driver.ts'
import { closeLogicalCases, driverOf, openShopCases, repository, root, source } from '../support/logical-cases.ts'

beforeAll(openShopCases)
afterAll(closeLogicalCases)

it('passes intact schema and data parts, and fails a script that lacks rows although the archive is complete', async () => {
  const driver = driverOf({ parts: ['database', 'globals', 'schema', 'data', 'plain'] })
  const manifest = await takePoint(driver, repository, nextRequest())
  const toFile: ArtifactSource['toFile'] = async (artifact, path) => {
    const result = await source().toFile(artifact, path)
    if (artifact.role === 'plain') await writeFile(path, (await readFile(path, 'utf8')).replace(/^(COPY sales\.orders .*\n).*\n/m, '$1'))
    return result
  }
  const { target } = await driver.restore(contextFor(), manifest, source(), { dir: join(root, 'parts') })
  const scope = { depth: 'full', checks: [], artifacts: { ...source(), toFile } } as const
  const checks = await driver.verify(contextFor(), manifest, target, scope).finally(() => driver.destroy(target))
  expect(checks.map(({ name }) => name)).toContainEqual(expect.stringMatching(/^part schema and data: .*sales\.orders/))
  expect(failures(checks).map(({ name }) => name)).toEqual([expect.stringMatching(/^part plain: .*sales\.orders/)])
})
