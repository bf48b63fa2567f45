/** Tests the store behavior that Holdfast relies on, for `holdfast doctor`. */
import { randomBytes } from 'node:crypto'
import { type ErrorCode, messageOf, hasErrorCode, ignoreErrorCodes } from '../../core/errors.ts'
import type { HealthCheckResult } from '../../core/records/driver-results.ts'
import { computeCrc32, readObject, type Store, abortPendingUploads, listObjects } from './store.ts'

interface Probe {
  /** The subject of the test. It is not a statement, because it also heads the message of a failure. */
  name: string
  next: string
  run(store: Store, key: string, options: ProbeOptions): Promise<ProbeOutcome>
}
interface ProbeOptions {
  /** True if the configuration accepts emulated conditional writes, which are not atomic. */
  isEmulated?: boolean
}
interface ProbeOutcome {
  ok: boolean
  detail: string
  /** Advice for fixing this failure. Replaces the default advice of the probe. */
  next?: string
}

const pass = (detail: string): ProbeOutcome => ({ ok: true, detail })
const fail = (detail: string): ProbeOutcome => ({ ok: false, detail })

/** The key prefix of the temporary objects. */
export const PROBE_ROOT = 'holdfast/probe/'

const SIMULTANEOUS_WRITERS = 8
/** A nearby store can finish the first write before a busy worker has sent the second. */
const SIMULTANEOUS_ROUNDS = 5

const PROBES: Probe[] = [
  {
    name: 'write and read',
    next: 'give the worker permission to read and write the repository',
    async run(store, key) {
      const body = randomBytes(1000)
      await store.put(key, body, { ifAbsent: true })
      return (await readObject(store, key)).equals(body)
        ? pass('1000 bytes were written and read')
        : fail('the data that was read differs from the written data')
    },
  },
  {
    name: 'conditional writes',
    next: 'use a store that honours If-None-Match on PutObject, or set "conditionalWrites: emulated" to accept a weaker check',
    async run(store, key, { isEmulated }) {
      const first = Buffer.from('first')
      await store.put(key, first, { ifAbsent: true })
      const second = await store.put(key, Buffer.from('second'), { ifAbsent: true })
      if (second !== 'exists')
        return fail('the store accepted a second conditional write, so two runs could overwrite each other')
      if (!(await readObject(store, key)).equals(first))
        return fail('the store refused the second write, but changed the object anyway')
      if (isEmulated)
        return pass(
          'the second write was refused; simultaneous writes were not tested, because the emulation is not atomic',
        )

      // With versioning, Ceph 20 refuses a later write, but accepts all that overlap.
      let winners = 1
      for (let round = 0; round < SIMULTANEOUS_ROUNDS && winners === 1; round++)
        winners = await writeSimultaneously(store, `${key}-simultaneous-${round}`)
      return winners === 1
        ? pass(`the second write was refused, and one of ${SIMULTANEOUS_WRITERS} simultaneous writes succeeded`)
        : fail(
            `${winners} of ${SIMULTANEOUS_WRITERS} simultaneous conditional writes succeeded instead of one, so two runs could overwrite each other`,
          )
    },
  },
  {
    name: 'listing',
    next: 'use a store that lists every object as soon as it is written',
    async run(store, key) {
      if (await isListed(store, key)) return fail('the store lists an object that was never written')
      await store.put(key, Buffer.from('x'), { ifAbsent: true })
      if (!(await isListed(store, key))) return fail('the store does not list an object that was just written')
      if ((await store.delete(key)) === 'locked')
        return pass('writes are listed at once; deletes were not tested, because objects cannot be deleted')
      return (await isListed(store, key))
        ? fail('a deleted object is still listed')
        : pass('writes and deletes are listed at once')
    },
  },
  {
    name: 'listing order',
    next: 'use a store that lists keys in byte order',
    async run(store, key) {
      // This is neither the order of the keys nor its reverse, so a listing by date fails in both directions.
      const written = ['b', 'c', 'a'].map((name) => `${key}/${name}`)
      for (const name of written) await store.put(name, Buffer.from('x'), { ifAbsent: true })
      const listed = (await listObjects(store, `${key}/`)).map((object) => object.key)
      return listed.join() === written.toSorted().join()
        ? pass('Holdfast read three keys in byte order')
        : fail('the store does not list keys in byte order, so records would seem to be missing')
    },
  },
  {
    name: 'upload in parts',
    next: 'use a store that honours If-None-Match on CompleteMultipartUpload, or set "conditionalWrites: emulated" to accept a weaker check',
    async run(store, key) {
      const sent = await uploadTwoParts(store, key)
      if (!(await readObject(store, key)).equals(sent))
        return fail('the data that was read differs from the uploaded data')
      return (await isRefused(uploadTwoParts(store, key), 'STORE_CONFLICT'))
        ? pass('two parts became one object; a later upload to its key was refused')
        : fail('a second upload to the same key overwrote the first')
    },
  },
  {
    name: 'checksum validation',
    next: 'use a store that checks the CRC32 of whole objects',
    async run(store, key) {
      if (!(await isRefused(uploadTwoParts(store, key, computeCrc32(Buffer.from('other'))), 'INTEGRITY')))
        return fail('the store accepted an upload in parts with a wrong checksum')
      return (await store.head(key))
        ? fail('the store refused an upload with a wrong checksum, but kept the object')
        : pass('an upload in parts with a wrong checksum was refused')
    },
  },
  {
    name: 'stored checksums',
    next: 'without checksums, --depth list compares only sizes: verify with --depth read',
    async run(store, key) {
      // Backups write in both ways, and a store may keep the checksum for only one of them.
      const single = randomBytes(1000)
      await store.put(`${key}-single`, single, { ifAbsent: true })
      const objects = [
        { way: 'in one request', key: `${key}-single`, sent: single },
        { way: 'in parts', key, sent: await uploadTwoParts(store, key) },
      ]
      const missing: string[] = []
      for (const { way, key, sent } of objects) {
        const crc32 = (await store.head(key))?.crc32
        if (crc32 === undefined) missing.push(way)
        else if (crc32 !== computeCrc32(sent))
          return fail(`the store returns a wrong CRC32 for an object written ${way}`)
      }
      if (missing.length === 0) return pass('the store keeps the CRC32 of objects written in one request and in parts')
      return store.capabilities.hasChecksums
        ? fail(`the store keeps no CRC32 of objects written ${missing.join(' or ')}`)
        : pass('this type of store has no checksums, so --depth list compares only sizes')
    },
  },
  {
    name: 'delete',
    next: 'give the worker permission to delete, or set pruneHost in holdfast.yaml',
    async run(store, key) {
      await store.put(key, Buffer.from('x'), { ifAbsent: true })
      const outcome = await store.delete(key)
      if (outcome === 'locked') return pass('object lock or the policy of this key protects objects from deletion')
      return outcome === 'deleted' && !(await store.head(key))
        ? pass('an object was deleted')
        : fail(`delete returned "${outcome}", so recovery points could not be pruned`)
    },
  },
]

/**
 * Tests the store with temporary objects below `holdfast/probe/`, and deletes the objects afterwards. Returns one check
 * per test. An error in a test is returned as a failed check.
 */
export async function probeStore(store: Store, options: ProbeOptions = {}): Promise<HealthCheckResult[]> {
  const folder = `${PROBE_ROOT}${Date.now()}-${randomBytes(4).toString('hex')}`
  const checks: HealthCheckResult[] = []
  for (const [number, { name, next: advice, run }] of PROBES.entries()) {
    const next =
      !store.capabilities.isObjectStorage && advice.startsWith('use a store')
        ? 'move the repository to a local file system with hard links'
        : advice
    const outcome = await run(store, `${folder}/${number}`, options).catch((error: unknown) => ({
      ...fail(messageOf(error)),
      next: hasErrorCode(error, 'STORE_UNSUPPORTED', 'SPACE_SHORT') ? error.next : undefined,
    }))
    checks.push({ name, ...outcome, next: outcome.ok ? undefined : (outcome.next ?? next) })
  }
  try {
    await deleteProbeObjects(store, `${folder}/`)
    await abortPendingUploads(store, `${folder}/`)
  } catch (error) {
    checks.push({ name: 'cleanup', ok: false, detail: messageOf(error), next: `delete the objects below ${folder}` })
  }
  return checks
}

/** In a bucket with versioning, each deletion uncovers the version that a failed probe has overwritten. */
async function deleteProbeObjects(store: Store, prefix: string): Promise<void> {
  for (let round = 0; round < SIMULTANEOUS_WRITERS; round++) {
    const outcomes = await Array.fromAsync(await listObjects(store, prefix), ({ key }) => store.delete(key))
    if (!outcomes.includes('deleted')) return
  }
}

/** Starts several conditional writes to one key at once, and returns how many of them succeeded. */
async function writeSimultaneously(store: Store, key: string): Promise<number> {
  const writers = Array.from({ length: SIMULTANEOUS_WRITERS }, (_, number) => Buffer.from(`writer ${number}`))
  // The writes overlap only if none of them has to wait for a new connection.
  await Promise.all(writers.map(() => store.head(key)))
  const results = await Promise.allSettled(writers.map((body) => store.put(key, body, { ifAbsent: true })))

  // A store may answer the losers with an error.
  const winners = results.filter((result) => result.status === 'fulfilled' && result.value === 'created').length
  const failure = results.find((result) => result.status === 'rejected')
  if (winners === 0 && failure) throw failure.reason
  return winners
}

/** Returns true if `work` fails with the given code and false if it succeeds. Rethrows other errors. */
const isRefused = async (work: Promise<Buffer>, code: ErrorCode) =>
  (await work.catch(ignoreErrorCodes(code))) === undefined

const isListed = async (store: Store, key: string) =>
  (await listObjects(store, key)).some((object) => object.key === key)

/** Uploads two small random parts and returns their bytes. Aborts the upload on failure. */
async function uploadTwoParts(store: Store, key: string, crc32?: string): Promise<Buffer> {
  const parts = [randomBytes(Math.max(store.minPartBytes, 1000)), randomBytes(1000)]
  const whole = Buffer.concat(parts)
  const pending = await store.startUpload(key)
  try {
    for (const [index, part] of parts.entries()) await pending.part(index + 1, part)
    await pending.complete({ size: whole.length, crc32: crc32 ?? computeCrc32(whole) })
    return whole
  } catch (error) {
    await pending.abort()
    throw error
  }
}
