/**
 * The Vault that restores are proved on. It takes over the seal, the tokens and the name of the source, so that it is
 * opened with the keys of the source, for as long as it is looked at, and sealed again whatever happened.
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

/** Of one restore, in its folder: what has to be undone. */
export interface Note {
  url?: string
  /** Set once a live server has accepted the snapshot of another cluster. */
  accepted?: true
  /** What the server found damaged. */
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

/** With a token of the source, which it has once it was restored. */
export function restoredPlace({ config }: Work): Place | undefined {
  const { scratch } = config
  return scratch && { url: scratch.url, token: scratch.restoredToken ?? config.token, caFile: scratch.tls.caFile }
}

/** With the token of its first life. */
export function firstPlace({ config }: Work): Place | undefined {
  const { scratch } = config
  return scratch && { url: scratch.url, token: scratch.token, caFile: scratch.tls.caFile }
}

/** It may be the source by another address, and would be replaced. */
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

/** Harmless where it is sealed. Throws SOURCE_UNFIT where no token may. */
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

/** The same for a server that has just restored a snapshot: it may still refuse its tokens, and seal itself. */
export async function sealRestored(work: Work, signal: AbortSignal): Promise<void> {
  const isSealed = () =>
    sealAgain(work, signal).then(
      () => true,
      () => false,
    )
  const timeoutMs = seconds(work.config.timeouts.request) * 1000
  if (!(await happens(isSealed, { timeoutMs, what: 'the scratch to be sealed', signal }))) await sealAgain(work, signal)
}

/** What was restored on the scratch is there, sealed; the next restore replaces it. */
export async function destroy(work: Work, dir: string): Promise<void> {
  const note = await readNote(dir)
  if (note?.url !== undefined && note.url === work.config.scratch?.url) await sealAgain(work)
  await removeOwnFolder(dir)
}
