/** Tests that a database is not called retired or missing because its inventory could not be read. */
import { expect, it } from 'vitest'
import {
  findRetiredSource,
  includeIfRetired,
  listRetiredSources,
  retiredSourceError,
} from '../../../../src/config/discovery/retired-sources.ts'
import { separateServerSources } from '../../../../src/config/discovery/server-sources.ts'
import { parseConfig } from '../../../../src/config/load.ts'
import { getSourceConfig } from '../../../../src/config/lookup.ts'
import { addPoint, catalogOn } from '../../../support/catalog.ts'
import { createMemoryStore } from '../../../support/memory-store.ts'

const CONFIG = `repositories: { hot: { type: folder, path: /backups } }
encryption: { recipients: [age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p] }
signing: { keyId: a, publicKeys: { a: key } }
sources: { all: { driver: postgres-logical, connection: host=db, repository: hot, allDatabases: {} } }`

it('reports the timeout of the inventory, and still allows a restore', async () => {
  const store = createMemoryStore()
  await addPoint(store, '20260221_030000_manual')
  const services = { catalog: async () => catalogOn(store) }
  const points = await catalogOn(store).listPoints('orders')
  const config = separateServerSources(parseConfig(CONFIG, 'holdfast.yaml'))
  expect(listRetiredSources(config, points)).toEqual(['orders'])

  Object.assign(config.serverSources?.get('all') ?? {}, { problem: 'timed out' })
  expect(listRetiredSources(config, points)).toEqual([])
  const { retired } = await findRetiredSource(services, config, 'orders')
  expect(retired && retiredSourceError(retired)).toMatchObject({ code: 'STORE_UNREACHABLE' })
  expect(() => getSourceConfig(config, 'orders')).toThrow('timed out')
  expect(getSourceConfig(await includeIfRetired(services, config, 'orders'), 'orders').repository).toBe('hot')
})
