/**
 * Seals and unseals the scratch Vault that verifies backups, and keeps the journal of a restore.
 *
 * After a restore, the scratch server has the seal, tokens and cluster name of the source. It is unsealed with the source's keys only while
 * in use, and is sealed again even after a failure.
 */
import { readFile } from 'node:fs/promises'
import { join } from 'node:path'
import { seconds } from '../../core/duration.ts'
import { HoldfastError } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import { happens } from '../../process/wait.ts'
import { writeDurably } from '../../storage/durable.ts'
import { removeOwnFolder } from '../common/own-folder.ts'
import { SNAPSHOT } from './capture.ts'
import { leaderOf, sealStatus } from './facts.ts'
import { isStatus, type Place, sourcePlace, type Vault, type Work, withVault } from './server.ts'

export const FORCE = `${SNAPSHOT}-force`
export const archiveIn = (dir: string): string => join(dir, 'raft.snap')

/** State of one restore, kept in its folder for retries and clean-up. */
export interface Note {
  url?: string
  /** Set once a live server has accepted the snapshot of another cluster. */
  accepted?: true
  /** The error message, if the server rejected the snapshot as damaged. */
  damaged?: string
}
const noteIn = (dir: string): string => join(dir, 'vault.json')

export async function writeNote(dir: string, note: Note): Promise<void> {
  await writeDurably(noteIn(dir), JSON.stringify(note))
}

export async function readNote(dir: string): Promise<Note | undefined> {
  const text = await readFile(noteIn(dir), 'utf8').catch((error: NodeJS.ErrnoException) => {
    if (error.code === 'ENOENT') return undefined
    throw error
  })
  return text === undefined ? undefined : (JSON.parse(text) as Note)
}

/** Returns the scratch endpoint with a token of the source, which is valid there after a restore. */
export function restoredPlace({ config }: Work): Place | undefined {
  const { scratch } = config
  return scratch && { url: scratch.url, token: scratch.restoredToken ?? config.token, caFile: scratch.tls.caFile }
}

/** Returns the scratch endpoint with its original token, which is valid until the first restore. */
export function firstPlace({ config }: Work): Place | undefined {
  const { scratch } = config
  return scratch && { url: scratch.url, token: scratch.token, caFile: scratch.tls.caFile }
}

/**
 * Throws SOURCE_UNFIT if the scratch server is a node of the source, possibly under another address. A restore would overwrite the source.
 */
export async function requireOther(work: Work, vault: Vault, { inventory = {} }: Manifest): Promise<void> {
  const { leader_cluster_address: here = '' } = await leaderOf(vault)
  const known = [String(inventory['cluster']?.['leader'] ?? ''), ...String(inventory['snapshot']?.['servers'] ?? '').split(' ')]
  const now = await withVault(work, sourcePlace(work), vault.signal, leaderOf).catch(() => ({ leader_cluster_address: '' }))
  const hosts = [...known, now.leader_cluster_address ?? ''].map(hostOf).filter(Boolean)
  if (new URL(vault.url).host !== new URL(work.config.url).host && !hosts.includes(hostOf(here))) return
  throw new HoldfastError('SOURCE_UNFIT', `Cannot use the scratch server ${vault.url}: it is a node of the source itself`, {
    object: vault.url,
    next: 'set scratch.url to another Vault, whose data nobody needs',
  })
}

const hostOf = (address: string): string => address.replace(/^https?:\/\//, '')

/**
 * Seals the scratch server. Idempotent.
 *
 * @throws SOURCE_UNFIT if neither token has the permission.
 */
export async function sealAgain(work: Work, signal?: AbortSignal): Promise<void> {
  const places = [restoredPlace(work), firstPlace(work)].filter((place) => place !== undefined)
  for (const place of places) {
    const done = await withVault(work, place, signal, async (vault) => {
      if ((await sealStatus(vault)).sealed) return true
      return vault.ask('PUT', 'sys/seal').then(
        () => true,
        (error: unknown) => {
          if (isStatus(error, 403)) return false
          throw error
        },
      )
    })
    if (done) return
  }
  throw new HoldfastError(
    'SOURCE_UNFIT',
    `Cannot seal the scratch server ${work.config.scratch?.url}: no token has the permission, so the restored secrets stay readable`,
    {
      object: work.config.scratch?.url ?? '',
      next: 'restart it now, which seals it; then set scratch.restoredToken to a token of the source whose policy has path "sys/seal" { capabilities = ["update", "sudo"] }',
    },
  )
}

/** Retries `sealScratch` until the request timeout. Right after a restore the server may still reject tokens, or seal itself. */
export async function sealRestored(work: Work, signal: AbortSignal): Promise<void> {
  const isSealed = () =>
    sealAgain(work, signal).then(
      () => true,
      () => false,
    )
  const timeoutMs = seconds(work.config.timeouts.request) * 1000
  if (!(await happens(isSealed, { timeoutMs, what: 'the scratch to be sealed', signal }))) await sealAgain(work, signal)
}

/** Seals the scratch server and removes `dir`. The restored data stays on the sealed server until the next restore replaces it. */
export async function destroy(work: Work, dir: string): Promise<void> {
  const note = await readNote(dir)
  if (note?.url !== undefined && note.url === work.config.scratch?.url) await sealAgain(work)
  await removeOwnFolder(dir)
}
