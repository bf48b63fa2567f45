/** Tests the repository size limit in the configuration, the backup preflight and `holdfast status`. */
import { mkdir, mkdtemp, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { createBackupActivities } from '../../../../activities/backup/backup.ts'
import type { Services } from '../../../../activities/runtime/services.ts'
import { createProgram } from '../../../../src/cli/program.ts'
import { parseConfig } from '../../../../src/config/load.ts'
import type { PointKind } from '../../../../src/core/points/ids.ts'
import { createFolderStore } from '../../../../src/repository/stores/folder/store.ts'
import { openServices } from '../../../../workers/services.ts'
import { inActivity } from '../../../support/activity.ts'
import { addPoint, catalogOn, buildTestVerificationRecord, SIGNING } from '../../../support/catalog.ts'
import { catchStreams } from '../../../support/cli-streams.ts'

const GOOD = '20260101_120000_manual'
const NEWEST = '20260102_120000_manual'
let dir: string

const configOf = (limit?: { warn?: string; max?: string }) =>
  JSON.stringify({
    repositories: { hot: { type: 'folder', path: join(dir, 'repository'), ...(limit && { limit }) } },
    encryption: { recipients: ['age1unused'] },
    signing: { keyId: SIGNING.keyId, publicKeys: { [SIGNING.keyId]: SIGNING.publicKey } },
    sources: {
      orders: { driver: 'postgres-logical', connection: 'host=/nowhere', repository: 'hot', freshness: 'off' },
    },
  })

beforeAll(async () => {
  dir = await mkdtemp(join(tmpdir(), 'holdfast-limit-'))
  await mkdir(join(dir, 'repository'))
  const store = await createFolderStore(join(dir, 'repository'))
  // Two recovery points of 2 MB each. Only the first is verified.
  for (const id of [GOOD, NEWEST]) await addPoint(store, id, { storedBytes: 2 * 1024 ** 2 })
  const { manifest, digest } = await catalogOn(store).readManifest('orders', GOOD)
  await catalogOn(store).appendVerification(buildTestVerificationRecord(manifest, digest))
})
afterAll(() => rm(dir, { recursive: true, force: true }))

async function preflight(limit: { warn?: string; max?: string } | undefined, kind?: PointKind) {
  const services = {
    config: parseConfig(configOf(limit), 'holdfast.yaml'),
    catalog: async () => catalogOn(await createFolderStore(join(dir, 'repository'))),
    driver: async () => ({ preflight: async () => ({ versions: {}, estimateBytes: 1, checks: [] }) }),
  } as unknown as Services
  return inActivity(() => createBackupActivities(services).preflight({ source: 'orders', ...(kind && { kind }) }))
}

describe('the preflight of a backup', () => {
  it('does not warn without a limit or well below it', async () => {
    expect(await preflight(undefined)).toEqual({ estimateBytes: 1, versions: {}, warnings: [], notes: [] })
    expect(await preflight({ warn: '7MB', max: '9MB' })).toEqual({
      estimateBytes: 1,
      versions: {},
      warnings: [],
      notes: [],
    })
  })

  it('warns near the limit, and fails above the cap except for a safety backup', async () => {
    expect(await preflight({ warn: '5MB', max: '9MB' })).toMatchObject({
      quotaWarning: expect.stringMatching(/4MB of recovery points, and about 6MB/),
    })
    await expect(preflight({ max: '5MB' })).rejects.toMatchObject({ code: 'REPOSITORY_FULL', object: 'hot' })
    expect(await preflight({ max: '5MB', warn: '4MB' }, 'pre_restore')).toMatchObject({
      quotaWarning: expect.stringMatching(/about 6MB/),
    })
  })
})

describe('status', () => {
  it.each([
    [{ warn: '5MB' }, 0, 'ok', 'repository hot: 4MB of recovery points, warning above 5MB'],
    [
      { warn: '3MB', max: '5MB' },
      3,
      'warn',
      'NEARLY FULL repository hot: 4MB of recovery points, warning above 3MB, backups stop at 5MB',
    ],
    [{ max: '4MB' }, 3, 'full', 'FULL repository hot: 4MB of recovery points, backups stop at 4MB'],
  ])('of a repository with the limit %j exits %i', async (limit, code, state, line) => {
    const config = join(dir, `${state}.yaml`)
    await writeFile(config, configOf(limit))
    const asked = async (...options: string[]) => {
      const streams = catchStreams()
      const program = createProgram({ serve: async () => {}, up: async () => {}, openServices }, streams)
      return {
        code: await program.run([...options, '--config', config, 'status', '--repo-only']),
        text: streams.stdout,
      }
    }
    const json = await asked('--json')
    expect(json.code).toBe(code)
    expect(JSON.parse(json.text).repositories).toMatchObject([{ repository: 'hot', state, usedBytes: 4 * 1024 ** 2 }])
    expect((await asked()).text.split('\n')).toContain(line)
  })
})

it('rejects a warning threshold above the cap, and an invalid size', () => {
  expect(() => parseConfig(configOf({ warn: '9GB', max: '8GB' }), 'holdfast.yaml')).toThrow(
    /repositories\.hot\.limit: warn must be less than max/,
  )
  expect(() => parseConfig(configOf({ warn: '9 gigs' }), 'holdfast.yaml')).toThrow(/write a size as a number and/)
})
