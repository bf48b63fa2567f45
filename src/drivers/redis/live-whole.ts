/**
 * Replaces all data of a live Redis server without a restart.
 *
 * The server becomes a replica of a verified scratch server, is verified while it refuses writes, and is then promoted again. Clients stay
 * connected and can read.
 */
import { join as under } from 'node:path'
import { HoldfastError, messageOf } from '../../core/errors.ts'
import type { Assertion, Manifest } from '../../core/records.ts'
import { until } from '../../process/wait.ts'
import { orCancelled } from '../common/cancelled.ts'
import type { ArtifactSource, DriverContext, RestoreChoice, Swapped } from '../driver.ts'
import { type Confirmed, requireServer } from './confirm.ts'
import { type Client, describeRefusal, infoOf, placeOf, settingOf, withServer, writeRefusal } from './connect.ts'
import { compareInventories } from './facts.ts'
import { fetchByReplication } from './fetch.ts'
import { inventoryOf } from './inventory.ts'
import { requireEmpty, requireFit } from './live-fit.ts'
import { awaitSynced, beginHistory, follows, join, lineFor, lineOf, OWN_PASSWORD, part } from './live-link.ts'
import { bringRdb, databasesOf } from './restore.ts'
import { destroyScratch, makeScratch, rdbOf, startScratch, withScratch } from './scratch.ts'
import { requireNoFailover, sentinelsOf, wakeNotes } from './sentinel.ts'
import { expectedOf, verify } from './verify.ts'
import { engineOf } from './versions.ts'
import type { Work } from './work.ts'

export function liveWholeOf(work: Work, choice: RestoreChoice) {
  return {
    async check(client: Client, manifest: Manifest): Promise<void> {
      if (choice.mode === 'empty') await requireEmpty(client)
      await requireFit(work, client, manifest)
    },
    restoreAside: (context: DriverContext, manifest: Manifest, source: ArtifactSource, dir: string) =>
      fill(work, context, { manifest, source, dir }),
    swap: (context: DriverContext, confirmed: Confirmed, place: Place) => swap(work, context, confirmed, place),
    removeAside: (_: Manifest, dir: string) => giveUp(work, dir),
  }
}

export interface Place {
  oid?: string | undefined
  dir: string
}

/** Starts and verifies the scratch master. Returns its replication ID as `oid`, which distinguishes it from a stale attempt's server. */
async function fill(
  work: Work,
  context: DriverContext,
  { manifest, source, dir }: { manifest: Manifest; source: ArtifactSource; dir: string },
): Promise<{ database: string; oid: string; bytes: number }> {
  const { config } = work
  const server = await work.server()
  const listen = await withServer(server, (client) => lineFor(client, config.address))
  await makeScratch(dir)
  try {
    await bringRdb(manifest, source, dir, context)
    await startScratch({ config, dir, databases: databasesOf(manifest), listen, signal: context.signal })
    requireGreen(
      manifest,
      await verify(config, context, manifest, { kind: 'live', dir, connection: '', database: '' }, { depth: 'full', assertions: [] }),
    )
    await withScratch(dir, async (client) => {
      // Disable active expiry, which would delete keys that the comparison expects.
      await client.call('DEBUG', 'SET-ACTIVE-EXPIRE', '0')
      await client.call('REPLICAOF', 'NO', 'ONE')
    })
    return { database: placeOf(server), oid: await beginHistory(dir), bytes: manifest.sizeBytes }
  } catch (error) {
    await destroyScratch(dir)
    throw orCancelled(error, context.signal, `the restore into ${dir}`, dir)
  }
}

async function swap(work: Work, context: DriverContext, confirmed: Confirmed, { oid, dir }: Place): Promise<Swapped> {
  const server = await work.server()
  const place = placeOf(server)
  const notes = ['the ACL users were not changed. To restore them: --part acl', 'the old data is in the safety backup']
  const warnings: string[] = []
  await withServer(server, async (client) => {
    const info = await infoOf(client, 'replication')
    // A promoted server keeps its former master's ID in `master_replid2`. A match means that an earlier attempt finished the commit.
    if (info['role'] === 'master' && oid !== undefined && info['master_replid2'] === oid) return part(client)
    const line = await lineOf(dir).catch((error: unknown) => {
      throw new HoldfastError('NOT_FOUND', `the restored server in ${dir} does not run`, {
        object: dir,
        cause: error,
        next: 'start the restore again',
      })
    })
    if (line.role !== 'master' || (oid !== undefined && line.replid !== oid))
      throw new HoldfastError('STORE_CONFLICT', `Cannot continue with ${dir}: another attempt of this restore replaced it`, {
        object: dir,
        next: 'start the restore again',
      })
    if (!follows(info, line)) {
      await requireServer(client, place, confirmed)
      await requireNoFailover(server, client)
      await join(client, line)
    }
    await awaitSynced(client, dir, context)
    const unknown = await compareLive(work, context, client, confirmed.manifest, dir)
    await part(client)
    if ((await infoOf(client, 'replication'))['role'] !== 'master')
      throw new HoldfastError('STORE_CONFLICT', `${place} has the restored data, but is still a replica and refuses writes`, {
        object: place,
        next: 'find out what changes its replication, like Sentinel, then run REPLICAOF NO ONE on it',
      })
    const refusal = await writeRefusal(client)
    if (refusal !== undefined) warnings.push(describeRefusal(place, refusal))
    if (unknown !== undefined)
      warnings.push(
        `${place} holds recovery point ${confirmed.manifest.id}${refusal === undefined ? ' and accepts writes' : ''}, but could not be compared with it: ${unknown}`,
      )
    await awaitAppendOnly(client, context)
    // A failed Sentinel lookup must not fail the completed restore.
    notes.push(...wakeNotes(await sentinelsOf(server, client).catch(() => [])))
  })
  await destroyScratch(dir)
  return { database: place, notes, ...(warnings.length > 0 && { warnings }) }
}

/**
 * Verifies the live server by loading its RDB into a scratch server, which works on any server and covers all data. If the comparison
 * cannot run, returns the reason and lets the restore finish, because the staged data was already verified.
 * @throws VERIFY_FAILED if the data differs.
 */
async function compareLive(
  work: Work,
  context: DriverContext,
  client: Client,
  manifest: Manifest,
  dir: string,
): Promise<string | undefined> {
  const compared = under(dir, 'compared')
  const { config } = work
  await makeScratch(compared)
  try {
    await fetchByReplication(config, await work.server(), rdbOf(compared), context)
    context.onProgress({ phase: 'compare' })
    await startScratch({ config, dir: compared, databases: databasesOf(manifest), tied: true, signal: context.signal })
    const look = { depth: 'digests', signal: context.signal, onProgress: (phase: string) => context.onProgress({ phase }) } as const
    const held = await withScratch(compared, async (scratch) => ({
      found: await inventoryOf(scratch, look),
      engine: await engineOf(scratch),
    }))
    const expected = await expectedOf(config, context, manifest, { dir, depth: 'full', engine: held.engine })
    requireGreen(manifest, compareInventories(expected, held.found))
    return undefined
  } catch (error) {
    if (context.signal.aborted) throw error
    if (!(error instanceof HoldfastError) || error.code !== 'VERIFY_FAILED') return messageOf(error)
    // The data is wrong. Keep the server read-only, as a replica of an unreachable master, until an operator intervenes.
    await part(client, '127.0.0.1', '0')
    throw error
  } finally {
    await destroyScratch(compared)
  }
}

function requireGreen(manifest: Manifest, assertions: Assertion[]): void {
  const red = assertions.filter(({ ok }) => !ok)
  if (red.length === 0) return
  const words = red.slice(0, 5).map(({ name, expected, actual }) => `${name}: expected ${expected}, found ${actual}`)
  throw new HoldfastError('VERIFY_FAILED', `the restored data differs from the manifest: ${words.join('; ')}`, {
    object: `${manifest.source}/${manifest.id}`,
    next: 'restore the safety backup if INFO replication of the live server shows the master 127.0.0.1:0: it then has this data, and accepts no writes',
  })
}

/** Waits for the AOF rewrite that follows a full sync. Until it ends, the restored data would not survive a restart. */
async function awaitAppendOnly(client: Client, { signal, onProgress }: DriverContext): Promise<void> {
  await until(
    async () => {
      onProgress({ phase: 'append-only file' })
      const info = await infoOf(client, 'persistence')
      return (
        info['aof_enabled'] !== '1' ||
        (info['aof_rewrite_in_progress'] === '0' && info['aof_rewrite_scheduled'] === '0' && info['aof_last_bgrewrite_status'] === 'ok')
      )
    },
    { timeoutMs: 6 * 3_600_000, everyMs: 100, what: 'the append-only file to be written anew', signal },
  )
}

/** Promotes the live server if it still replicates from this restore, and removes the scratch server. */
async function giveUp(work: Work, dir: string): Promise<void> {
  const line = await lineOf(dir).catch(() => undefined)
  await withServer(await work.server(), async (client) => {
    const info = await infoOf(client, 'replication')
    const left = (await settingOf(client, 'masterauth'))?.startsWith(OWN_PASSWORD) === true
    if (info['role'] === 'slave' && (left || (line && follows(info, line)))) await part(client)
  })
  await destroyScratch(dir)
}
