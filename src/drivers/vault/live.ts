/** Restores a snapshot to the live Vault, with checks that prevent leaving it sealed with keys that the operator does not have. */
import { access, rm } from 'node:fs/promises'
import { HoldfastError, messageOf } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import { removeOwnFolder } from '../common/own-folder.ts'
import { type Asked, requireConfirmed } from '../common/confirm.ts'
import type { DriverContext, Filling, LiveRestore, RestoreChoice, Swapped } from '../driver.ts'
import { withActiveNode } from './active.ts'
import { factsOfFile } from './archive.ts'
import { SNAPSHOT } from './capture.ts'
import { compareContents } from './compare.ts'
import { clusterIn, clusterOf, leaderOf, sealStatus } from './facts.ts'
import { restoreWithMarker, unconfirmed } from './marker.ts'
import { fetchArchive } from './restore.ts'
import { archiveIn, FORCE, readNote, writeNote } from './scratch.ts'
import { sendForeign, sendSnapshot } from './send.ts'
import { sourcePlace, type Vault, type Work, withVault } from './server.ts'

export function createLive(work: Work): LiveRestore {
  return {
    fingerprint: () => withVault(work, sourcePlace(work), undefined, (vault) => fingerprintOf(work, vault)),
    check: (manifest, confirm, choice = {}) =>
      withActiveNode(work, undefined, async (vault) => {
        requireConfirmed(manifest, confirm, askedOf(await fingerprintOf(work, vault)))
        requireKeysKnown(manifest, await clusterOf(vault), choice)
      }),
    async restoreAside(context, manifest, source, place) {
      if (!place)
        throw new HoldfastError('INPUT_INVALID', 'a restore in place needs a folder to check the snapshot in', { object: manifest.id })
      const { sums } = await fetchArchive(context, manifest, source, place.dir)
      if (sums === manifest.inventory?.['snapshot']?.['sums'])
        return { database: clusterIn(manifest), oid: sums, bytes: manifest.sizeBytes }
      throw new HoldfastError('VERIFY_FAILED', `the snapshot of ${manifest.id} differs from its manifest`, {
        object: `${manifest.source}/${manifest.id}`,
        next: `nothing was replaced; check the recovery point: holdfast verify ${manifest.source} ${manifest.id}`,
      })
    },
    async swap(manifest, confirm, oid, filling) {
      if (!filling) throw new HoldfastError('INPUT_INVALID', 'a restore of a Vault needs the repository', { object: manifest.id })
      if (await sealedByEarlierAttempt(work, filling)) return forced(manifest)
      return withActiveNode(work, filling.context.signal, (vault) => swap(work, vault, manifest, { confirm, oid, filling }))
    },
    async removeAside(_manifest, place) {
      if (place) await removeOwnFolder(place.dir)
    },
  }
}

/** Returns `host:port/<cluster id>`. */
const fingerprintOf = async ({ config }: Work, vault: Vault): Promise<string> => `${new URL(config.url).host}/${await clusterOf(vault)}`

const askedOf = (fingerprint: string): Asked => ({
  fingerprint,
  target: 'the live server has',
  meaning: 'this is the server to restore to',
})

/** Requires `--mode replace` for a snapshot of another cluster, because afterwards only the source's keys can unseal the server. */
function requireKeysKnown(manifest: Manifest, cluster: string, { mode }: RestoreChoice): void {
  if (mode === 'empty' || mode === 'upsert')
    throw new HoldfastError('INPUT_INVALID', `Cannot use --mode ${mode}: a Vault is always restored as a whole`, {
      object: 'mode',
      next: 'leave --mode out',
    })
  if (cluster === clusterIn(manifest) || mode === 'replace') return
  throw new HoldfastError(
    'SOURCE_UNFIT',
    `${manifest.id} is from another Vault cluster, ${clusterIn(manifest)}; this is ${cluster}. It would be sealed after the restore, and only ${keysOf(manifest)} would unseal it`,
    { object: cluster, next: 'make sure that you have these keys, then repeat the command with --mode replace' },
  )
}

function keysOf({ inventory = {} }: Manifest): string {
  const { type = 'shamir', threshold = '?', shares = '?', keys } = inventory['seal'] ?? {}
  const named = keys === undefined ? '' : ` (${keys})`
  return type === 'shamir'
    ? `${threshold} of the ${shares} ORIGINAL unseal keys of the source${named}`
    : `the ORIGINAL ${type} key of the source${named}`
}

interface Swapping {
  confirm: string
  oid: string | undefined
  filling: Filling
}

/**
 * Detects a forced restore by an earlier attempt, which leaves the server sealed. The journal must confirm it, because a restart also seals
 * the server.
 */
async function sealedByEarlierAttempt(work: Work, { dir, context }: Filling): Promise<boolean> {
  const { url, accepted } = (await readNote(dir)) ?? {}
  if (url === undefined || !(await withVault(work, { ...sourcePlace(work), url }, context.signal, sealStatus)).sealed) return false
  if (accepted) return true
  throw unconfirmed(url, 'it is sealed, and an earlier attempt did not see it accept the snapshot')
}

async function swap(work: Work, vault: Vault, manifest: Manifest, { confirm, oid, filling }: Swapping): Promise<Swapped> {
  const { context, dir } = filling
  const file = archiveIn(dir)
  const fingerprint = await fingerprintOf(work, vault)
  requireConfirmed(manifest, confirm, askedOf(fingerprint))
  const ownCluster = fingerprint.endsWith(`/${clusterIn(manifest)}`)
  requireKeysKnown(manifest, fingerprint.split('/')[1] ?? '', filling.choice)
  const there = await access(file).then(
    () => true,
    () => false,
  )
  const { sums } = there ? await factsOfFile(file) : await fetchArchive(context, manifest, filling.source, dir)
  if (oid !== undefined && sums !== oid)
    throw new HoldfastError('INTEGRITY', `Cannot restore ${file}: it changed after it was checked`, {
      object: file,
      next: 'start the restore again',
    })
  context.onProgress({ phase: 'swap' })
  if (ownCluster) return swapOwn(work, vault, manifest, filling)
  await writeNote(dir, { url: vault.url })
  await sendForeign(work, vault, FORCE, file, () => writeNote(dir, { url: vault.url, accepted: true }))
  // Keep the journal, so that a retry can tell why the server is sealed.
  await rm(file, { force: true })
  return forced(manifest)
}

/**
 * Restores a snapshot of the same cluster, which leaves the server unsealed. If the unseal keys have changed since the backup, the snapshot
 * must be forced.
 */
async function swapOwn(work: Work, vault: Vault, manifest: Manifest, { context, choice, dir }: Filling): Promise<Swapped> {
  let confirmed = false
  const send = async (path: string) => {
    confirmed = await restoreWithMarker(work, vault, () => sendSnapshot(work, vault, path, archiveIn(dir)))
  }
  const hasNewKeys = await send(SNAPSHOT).then(
    () => false,
    (error: unknown) => {
      if (!/different set of unseal keys/i.test(messageOf(error))) throw error
      return true
    },
  )
  if (hasNewKeys) {
    if (choice.mode !== 'replace')
      throw new HoldfastError(
        'SOURCE_UNFIT',
        `Cannot restore ${manifest.id}: the unseal keys of the server were changed after this backup. After the restore, only ${keysOf(manifest)} would unseal it`,
        { object: vault.url, next: 'make sure that you have these keys, then repeat the command with --mode replace' },
      )
    await send(FORCE)
  }
  await removeOwnFolder(dir)
  const { notes = [], ...swapped } = await restored(vault, manifest, context, confirmed)
  const keys = hasNewKeys ? [`when the server starts again, unseal it with ${keysOf(manifest)}: the newer keys are no longer valid`] : []
  return { ...swapped, notes: [...keys, ...notes] }
}

/**
 * Compares the restored server with the manifest. If the marker `confirmed` the restore, differences are later client writes and become
 * warnings. Otherwise they fail the restore.
 */
async function restored(vault: Vault, manifest: Manifest, context: DriverContext, confirmed: boolean): Promise<Swapped> {
  // Do not throw here. A retry would repeat the restore and discard the writes made since.
  const red = await differences(vault, manifest, context).catch((error: unknown) => [
    `the server could not be compared with recovery point ${manifest.id}: ${messageOf(error)}`,
  ])
  if (!confirmed && red.length > 0) throw unconfirmed(vault.url, red.join('; '))
  if (!confirmed)
    red.push('the token has no cubbyhole, so only the names of mounts and keys confirm the restore: check the value of a secret')
  return {
    database: clusterIn(manifest),
    notes: [
      'tokens that were revoked since the backup are valid again, and leases that have expired are revoked now: check the credentials of your databases',
    ],
    ...(red.length > 0 && { warnings: red }),
  }
}

async function differences(vault: Vault, manifest: Manifest, context: DriverContext): Promise<string[]> {
  const compared = await compareContents(vault, manifest, 'full', () => context.onProgress({ phase: 'compare' }))
  const { raft_applied_index: index = 0 } = await leaderOf(vault)
  const had = Number(manifest.inventory?.['snapshot']?.['index'] ?? 0)
  const red = compared.filter(({ ok }) => !ok).map((one) => `${one.name}: expected ${one.expected}, found ${one.actual}`)
  return index < had ? [...red, `the server is at index ${index}, the snapshot is of ${had}`] : red
}

const forced = (manifest: Manifest): Swapped => ({
  database: clusterIn(manifest),
  notes: [
    `the server is sealed: unseal it with ${keysOf(manifest)}`,
    'the server now has the tokens of the source, including its old root token; its own tokens are no longer valid',
    'its contents were not checked. When it is unsealed, expired leases are revoked',
  ],
})
