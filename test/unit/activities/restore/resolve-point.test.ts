/** Tests which recovery point and repository are selected if some recovery points are in archive storage. */
import { describe, expect, it } from 'vitest'
import { createPointSelectionActivities } from '../../../../activities/restore/resolve-point.ts'
import type { Services } from '../../../../activities/runtime/services.ts'
import { parseConfig } from '../../../../src/config/load.ts'
import { HoldfastError } from '../../../../src/core/errors.ts'
import type { PointSummary } from '../../../../src/core/records/schemas.ts'
import { point } from '../../../support/retention.ts'

const config = parseConfig(
  `
repositories: { hot: { type: folder, path: /hot }, dr: { type: folder, path: /dr }, far: { type: folder, path: /far } }
encryption: { recipients: [age1abc] }
signing: { keyId: a, publicKeys: { a: QQ== } }
sources: { orders: { driver: files, root: /srv, repository: hot, replicas: [dr, far] } }
`,
  'holdfast.yaml',
)
const cold = (one: PointSummary) => ({ ...one, storageClasses: ['GLACIER'] })
/** Takes the recovery points of each repository, or an error for an unreachable repository. */
function find(hot: PointSummary[] | Error, dr: PointSummary[] | Error, far: PointSummary[] = []) {
  const all: Record<string, PointSummary[] | Error | undefined> = { hot, dr, far }
  const scan = async (repository: string) => {
    const points = all[repository]
    if (points instanceof Error) throw points
    return { points, problems: [] }
  }
  const services = { config, catalog: async (repository: string) => ({ scan: () => scan(repository) }) }
  const { resolvePoint } = createPointSelectionActivities(services as unknown as Services)
  return (recoveryPoint: string, more = {}) => resolvePoint({ source: 'orders', recoveryPoint, ...more })
}
const [old, young] = [point(100), point(1)]

describe('resolving an archived recovery point', () => {
  it('selects a readable replica in another repository', async () => {
    expect(await find([cold(old), young], [old])(old.id)).toMatchObject({ id: old.id, repository: 'dr' })
    expect(await find([cold(old), young], [old])(old.id)).not.toHaveProperty('archived')
  })

  it('reports it as archived if it has no replica or the replica is also archived', async () => {
    for (const dr of [[], [young], [cold(old)]]) {
      const found = await find([cold(old), young], dr)(old.id)
      expect(found).toMatchObject({ id: old.id, archived: 'GLACIER' })
      expect(found).not.toHaveProperty('repository')
    }
  })

  it('reports the replica as archived if the source repository is unreachable', async () => {
    const away = new HoldfastError('STORE_UNREACHABLE', 'hot is away')
    expect(await find(away, [cold(old)])(old.id)).toMatchObject({
      id: old.id,
      repository: 'dr',
      archived: 'GLACIER',
      fallbackWarning: expect.any(String),
    })
  })

  it('does not warn if it selects a readable replica, even if another replica repository is unreachable', async () => {
    const away = new HoldfastError('STORE_UNREACHABLE', 'dr is away')
    const found = await find([cold(old)], away, [old])(old.id)
    expect(found).toMatchObject({ id: old.id, repository: 'far' })
    expect(found).not.toHaveProperty('instead')
  })

  it('with the readable option, resolves latest and random to a recovery point that is not archived, if one exists', async () => {
    for (const wanted of ['latest', 'random'])
      expect(await find([old, cold(young)], [])(wanted, { readable: true })).toMatchObject({ id: old.id })
    expect(await find([old, cold(young)], [])('latest')).toMatchObject({ id: young.id, archived: 'GLACIER' })
    expect(await find([cold(young)], [])('latest', { readable: true })).toMatchObject({
      id: young.id,
      archived: 'GLACIER',
    })
  })
})
