/**
 * Runs the shared driver tests for Qdrant on a standalone and a clustered stand-in, or on the server in QDRANT_URL if
 * that is set.
 */
import { mkdtemp, readdir, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import type { QdrantClient } from '@qdrant/js-client-rest'
import { describe } from 'vitest'
import type { RestoredInstance } from '../../../src/driver-kit/job.ts'
import { describeDriver, type DriverHarness } from '../../conformance/driver.ts'
import {
  aliasesOf,
  clientOf,
  contentsOf,
  fillPlain,
  fillRich,
  IS_REAL,
  leftOn,
  listOwn,
  PREFIX,
  qdrantConfig,
  qdrantDriver,
  REAL_KEY,
  REAL_URLS,
  removeOwn,
} from '../../support/qdrant.ts'
import { startQdrantStandIn } from '../../support/stand-ins/qdrant/start.ts'

const NAMES = { rich: `${PREFIX}docs`, plain: `${PREFIX}images 1` }

async function openHarness(nodes: number): Promise<DriverHarness> {
  const standIn = IS_REAL ? undefined : await startQdrantStandIn({ nodes })
  const urls = standIn?.urls ?? REAL_URLS
  const key = IS_REAL ? REAL_KEY : undefined
  const clients = urls.map((url) => clientOf(url, key))
  const client = clients[0] as QdrantClient
  await fillRich(client, NAMES.rich)
  await fillPlain(client, NAMES.plain)
  await client.updateCollectionAliases({
    actions: [{ create_alias: { collection_name: NAMES.rich, alias_name: `${NAMES.rich}-live` } }],
  })
  const scratchRoot = await mkdtemp(join(tmpdir(), 'holdfast-scratch-'))
  // Disable sampling. A sample would cover all of these few points, and the test must show that the digests detect
  // changes.
  const wanted = { collections: { include: [NAMES.rich, NAMES.plain] }, compare: { sample: 0 } }
  const made = async () => (await listOwn(client, PREFIX)).filter((name) => name.startsWith('holdfast_'))
  return {
    driver: qdrantDriver(qdrantConfig(urls, scratchRoot, { ...wanted, apiKey: key }), `${PREFIX}vectors`),
    scratchRoot,
    state: () => contentsOf(client, [NAMES.rich, NAMES.plain], PREFIX),
    leftovers: async () => (await Promise.all(clients.map((node) => leftOn(node, PREFIX, client)))).flat(),
    alive: async (dir) => (await made()).length > 0 || (await readdir(dir).catch(() => [])).length > 0,
    checks: {
      holds: {
        name: 'points of Rom',
        collection: NAMES.rich,
        filter: { must: [{ key: 'city', match: { value: 'Rom' } }] },
        atLeast: 30,
        atMost: 30,
      },
      red: [
        { name: 'too few', collection: NAMES.plain, atLeast: 21 },
        { name: 'too many', collection: NAMES.plain, atMost: 19 },
        { name: 'another payload', collection: NAMES.plain, point: 3, payload: { n: 4 } },
        { name: 'no such point', collection: NAMES.plain, point: 300 },
        { name: 'no such collection', collection: 'nope' },
        { name: 'broken', collection: NAMES.plain, filter: { must: 'everything' } },
      ],
    },
    // No alias may point to a scratch collection.
    leaks: async () =>
      (await aliasesOf(client, PREFIX))
        .filter(({ collection_name }) => collection_name.startsWith('holdfast_'))
        .map(({ alias_name }) => alias_name),
    tamperings: tamperingsWith(client),
    async close() {
      await removeOwn(clients, PREFIX)
      await standIn?.stop()
      await rm(scratchRoot, { recursive: true, force: true })
    },
  }
}

function tamperingsWith(client: QdrantClient): DriverHarness['tamperings'] {
  const inPlain = ({ database }: RestoredInstance) => `${database}${NAMES.plain}`
  const red = /^(collection|content of) \w*images/
  const put = (vector: number[], payload: object) => async (target: RestoredInstance) => {
    await client.upsert(inPlain(target), { wait: true, points: [{ id: 7, vector, payload: { ...payload } }] })
  }
  const undo = put([7, 1, 2, 1], { n: 7 })
  return [
    { name: 'another payload', change: put([7, 1, 2, 1], { n: 8 }), undo, red: /^content of \w*images/ },
    { name: 'another vector', change: put([7, 1, 2, 1.0001], { n: 7 }), undo, red: /^content of \w*images/ },
    {
      name: 'one missing point',
      change: async (target) => void (await client.delete(inPlain(target), { wait: true, points: [7] })),
      undo,
      red,
    },
    {
      name: 'one added point',
      change: async (target) =>
        void (await client.upsert(inPlain(target), { wait: true, points: [{ id: 99, vector: [1, 2, 3, 4] }] })),
      undo: async (target) => void (await client.delete(inPlain(target), { wait: true, points: [99] })),
      red: /^(collection|content of) \w*images/,
    },
    {
      name: 'another index',
      change: async (target) =>
        void (await client.createPayloadIndex(inPlain(target), {
          field_name: 'n',
          field_schema: 'integer',
          wait: true,
        })),
      undo: async (target) => void (await client.deletePayloadIndex(inPlain(target), 'n', { wait: true })),
      red: /^settings of \w*images/,
    },
  ]
}

const STAND_INS = [
  { server: 'a standalone stand-in', nodes: 0 },
  { server: 'a stand-in with two nodes', nodes: 2 },
]

describe.each(IS_REAL ? [{ server: 'Qdrant', nodes: 0 }] : STAND_INS)('$server', ({ nodes }) => {
  describeDriver('qdrant', () => openHarness(nodes))
})
