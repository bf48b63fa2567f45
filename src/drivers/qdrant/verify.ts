/** Verifies restored Qdrant collections against the manifest's inventory and runs user-defined checks. */
import { readFile } from 'node:fs/promises'
import { HoldfastError, messageOf } from '../../core/errors.ts'
import type { VerificationCheck, Manifest } from '../../core/records.ts'
import type { DriverContext, RestoredInstance, UserDefinedCheck } from '../driver.ts'
import { canonicalJson, type QdrantPoint, parseJson } from './canonical.ts'
import { exactCount, getServerVersion } from './collections.ts'
import { compareCollection } from './compare.ts'
import { collectionInventoryKey, exportInventoryKey } from './facts.ts'
import { sampleFilePath } from './restore.ts'
import { getRecordedEndpoint, readScratch, type QdrantScratchRecord } from './scratch.ts'
import { pointsById } from './scroll.ts'
import { type QdrantServer, withServer } from './server.ts'
import { getBackupVersion } from './versions.ts'
import type { QdrantContext } from './work.ts'

export interface QdrantVerifyOptions {
  depth: 'restore' | 'full'
  assertions: readonly UserDefinedCheck[]
}

export async function verify(
  work: QdrantContext,
  context: DriverContext,
  manifest: Manifest,
  { dir }: Pick<RestoredInstance, 'dir'>,
  { depth, assertions }: QdrantVerifyOptions,
): Promise<VerificationCheck[]> {
  const scratch = await readScratch(dir)
  if (!scratch) return [{ name: 'engine', ok: false, expected: 'a restored point', actual: `nothing was restored by way of ${dir}` }]
  return withServer(work, getRecordedEndpoint(work, scratch), context.signal, async (server) => {
    const version = await getServerVersion(server)
    const results: VerificationCheck[] = [buildEngineCheck(manifest, version)]
    for (const [collection, name] of Object.entries(scratch.collections)) {
      const loaded = checkLoaded(collection, scratch)
      results.push(loaded)
      if (!loaded.ok) continue
      const compared = await compareCollection(server, {
        collection,
        name,
        expected: getExpectedFacts(manifest, collection, scratch.from),
        sample: scratch.from === 'export' ? [] : await readSampleFile(dir, collection),
        depth,
        sameVersion: version === getBackupVersion(manifest),
        batchSize: work.config.export.batchSize,
        onPoints: (points) => context.onProgress({ phase: `compare ${collection}`, parts: points }),
      })
      results.push(...compared)
    }
    for (const assertion of assertions) results.push(await runUserCheck(server, scratch, assertion))
    return results
  })
}

const buildEngineCheck = (manifest: Manifest, version: string): VerificationCheck => ({
  name: 'engine',
  ok: true,
  expected: `answers, for snapshots of ${getBackupVersion(manifest)}`,
  actual: `answers, is ${version}`,
})

function checkLoaded(collection: string, { damaged }: QdrantScratchRecord): VerificationCheck {
  const problem = damaged[collection]
  return { name: `load of ${collection}`, ok: problem === undefined, expected: 'recovered', actual: problem ?? 'recovered' }
}

/** Returns the inventory entry to compare with. The export has its own counts and digests, because it is read after the snapshots. */
export function getExpectedFacts(
  { inventory = {} }: Manifest,
  collection: string,
  from: QdrantScratchRecord['from'],
): Record<string, string | number> {
  const facts = inventory[collectionInventoryKey(collection)] ?? {}
  if (from === 'snapshots') return facts
  const { 'points from': _, 'points to': __, ...rest } = facts
  return { ...rest, ...inventory[exportInventoryKey(collection)] }
}

async function readSampleFile(dir: string, collection: string): Promise<QdrantPoint[]> {
  const text = await readFile(sampleFilePath(dir, collection), 'utf8')
  return text
    .split('\n')
    .filter(Boolean)
    .map((line) => parseJson(line) as QdrantPoint)
}

async function runUserCheck(
  server: QdrantServer,
  { collections }: QdrantScratchRecord,
  assertion: UserDefinedCheck,
): Promise<VerificationCheck> {
  const collection = String(assertion['collection'])
  const name = collections[collection]
  const { expected, ask } = createUserCheck(assertion)
  try {
    const actual = name === undefined ? `no collection ${collection} was restored` : await ask(server, name)
    return { name: assertion.name, ok: actual === expected, expected, actual }
  } catch (error) {
    // A failed request fails the check.
    if (server.signal?.aborted || !(error instanceof HoldfastError)) throw error
    return { name: assertion.name, ok: false, expected, actual: messageOf(error) }
  }
}

interface UserCheck {
  expected: string
  ask(server: QdrantServer, name: string): Promise<string>
}

function createUserCheck(assertion: UserDefinedCheck): UserCheck {
  if (assertion['point'] !== undefined) return createPayloadCheck(assertion)
  const { atLeast = 1, atMost } = assertion as { atLeast?: number; atMost?: number }
  const expected = `${atLeast} ${atMost === undefined ? 'points or more' : `to ${atMost} points`}`
  return {
    expected,
    async ask(server, name) {
      const count = await exactCount(server, name, assertion['filter'] as Record<string, unknown> | undefined)
      return count >= atLeast && count <= (atMost ?? count) ? expected : `${count} points`
    },
  }
}

function createPayloadCheck({ point, payload = {} }: UserDefinedCheck): UserCheck {
  const wanted = payload as Record<string, unknown>
  return {
    expected: canonicalJson(wanted),
    async ask(server, name) {
      const [found] = await pointsById(server, name, [point as number | string])
      if (!found) return `no point ${String(point)}`
      return canonicalJson(Object.fromEntries(Object.keys(wanted).map((field) => [field, found.payload[field] ?? null])))
    },
  }
}
