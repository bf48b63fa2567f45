/** Tests collections with strict mode and with lossy vector types, on the stand-in or the server in QDRANT_URL. */
import { join } from 'node:path'
import { afterEach, beforeEach, expect, it } from 'vitest'
import { contextFor, failures } from '../../conformance/driver.ts'
import { contentsOf, fillRich, leftOn, PREFIX } from '../../support/qdrant.ts'
import { type Stage, useStage } from '../../support/qdrant-stage.ts'

const NAME = `${PREFIX}strict`
const openStage = useStage({ allowsReal: true, isEmpty: true })
let stage: Stage
beforeEach(async () => {
  stage = await openStage()
})
afterEach(() => stage.close())

async function fillStrict(limits: object): Promise<void> {
  await fillRich(stage.client, NAME)
  await stage.client.updateCollection(NAME, { strict_mode_config: { enabled: true, ...limits } })
}

const READ_LIMITS = {
  max_query_limit: 7,
  search_allow_exact: false,
  max_timeout: 1,
  unindexed_filtering_retrieve: false,
}
const WRITE_LIMITS = { upsert_max_batchsize: 2, write_rate_limit: 5, max_points_count: 10, max_payload_index_count: 1 }

it('backs up and verifies a collection within its limits on reads, and runs a check whose filter has no index', async () => {
  await fillStrict(READ_LIMITS)
  const manifest = await stage.point()
  expect(manifest.warnings).toEqual([])
  expect(manifest.inventory).toMatchObject({
    [`collection ${NAME}`]: { points: 61 },
    [`export of ${NAME}`]: { points: 61 },
  })
  const dir = join(stage.scratchRoot, 'strict')
  const { target } = await stage.driver.restore(contextFor(), manifest, stage.artifacts(), { dir })
  const checks = [
    { name: 'unindexed', collection: NAME, filter: { must: [{ key: 'n', match: { value: 3 } }] }, atMost: 1 },
  ]
  expect(failures(await stage.driver.verify(contextFor(), manifest, target, { depth: 'full', checks }))).toEqual([])
  await stage.driver.destroy({ dir })
})

it('loads the export of a collection whose limits were lowered under its data, and sets the limits afterwards', async () => {
  await fillStrict({ ...READ_LIMITS, ...WRITE_LIMITS })
  const before = await contentsOf(stage.client, [NAME], PREFIX)
  const manifest = await stage.point()
  expect(await stage.verification(manifest)).toContainEqual(
    expect.objectContaining({ name: `export of ${NAME}`, ok: true }),
  )
  // The first restore creates the collection, and the second one finds it.
  await stage.client.deleteCollection(NAME)
  for (let round = 1; round <= 2; round += 1) {
    expect((await (await stage.aside(manifest, { mode: 'upsert' })).swap()).warnings).toBeUndefined()
    expect(await contentsOf(stage.client, [NAME], PREFIX)).toBe(before)
  }
  expect(await leftOn(stage.client, PREFIX)).toEqual([])
})

it('waits for Retry-After if an application has used up the rate limit', async () => {
  await stage.configure({ compare: { sample: 1 }, export: { optional: false } })
  await fillStrict({ read_rate_limit: 120 })
  const useUp = (): Promise<void> => stage.client.scroll(NAME, { limit: 1 }).then(useUp, () => {})
  await useUp()
  expect((await stage.point()).inventory?.[`export of ${NAME}`]).toMatchObject({ points: 61 })
})

it('verifies the export of vectors that Qdrant changes at every write, and records that turbo4 is not exact', async () => {
  const vectors = {
    half: { size: 64, distance: 'Cosine', datatype: 'float16' },
    turbo: { size: 64, distance: 'Dot', datatype: 'turbo4' },
  } as const
  await stage.client.createCollection(NAME, { vectors })
  const values = (id: number) => Array.from({ length: 64 }, (_, place) => Math.sin(id * 64 + place))
  const points = Array.from({ length: 20 }, (_, id) => ({ id, vector: { half: values(id), turbo: values(id) } }))
  await stage.client.upsert(NAME, { wait: true, points })
  const manifest = await stage.point()
  const checks = await stage.verification(manifest)
  expect(failures(checks)).toEqual([])
  expect(checks.map(({ name }) => name)).toContain(`export of ${NAME}`)
  expect(manifest.omissions).toContainEqual(
    expect.objectContaining({ names: [`exact values of turbo in the export of ${NAME}`] }),
  )
})
