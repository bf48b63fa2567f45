import { expect, test } from 'vitest'
import { digestWarmStandby } from '../../../../src/config/digests.ts'
import { parseConfig } from '../../../../src/config/load.ts'
import { getSourceConfig } from '../../../../src/config/lookup.ts'
import { describeWarmStandby } from '../../../../src/monitoring/status/warm-standbys.ts'

const AT = '2026-01-15T12:00:00Z'
const configure = (host: string) =>
  parseConfig(
    `repositories: { hot: { type: folder, path: /backups } }
encryption: { recipients: [age1abc] }
signing: { keyId: a, publicKeys: { a: QQ== } }
servers: { spare: { connection: host=${host} dbname=postgres } }
sources: { shop: { driver: postgres-logical, repository: hot, connection: dbname=shop, warmStandby: { server: spare } } }`,
    'holdfast.yaml',
  )

test('does not take the standby on a former address of its server for the configured one', async () => {
  const locationDigest = await digestWarmStandby(configure('former'), { server: 'spare' })
  const warmStandby = { server: 'spare', locationDigest, database: 'standby', recoveryPoint: 'id', dataTime: AT }
  const run = { workflowId: 'w', type: 'updateWarmStandby', startedAt: AT, endedAt: AT, outcome: 'success' } as const
  const readState = async (host: string) => {
    const config = configure(host)
    const facts = await describeWarmStandby(config, getSourceConfig(config, 'shop'), [{ ...run, warmStandby }], [], 0)
    return facts.warmStandby?.state
  }
  expect(await readState('former')).toEqual(warmStandby)
  expect(await readState('current')).toBeUndefined()
})
