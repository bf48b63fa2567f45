/** Restore in place for NATS: checks the preconditions and verifies a scratch restore before any live stream is changed. */
import { statfs } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { errors } from '../../core/errors.ts'
import type { Manifest } from '../../core/records.ts'
import { requireConfirmed } from '../kit/confirm.ts'
import type { InPlaceRestore } from '../legacy.ts'
import type { DriverRestoreOptions } from '../job.ts'
import type { NatsSourceConfig } from './config.ts'
import { digestJson } from './inventory.ts'
import { getClusterName, type JetStream, listStreams, type NatsEndpoint, type StreamInfo, withJetStream } from './client.ts'
import { createLastSequenceLookup, requireSafeFollowers } from './followers.ts'
import { getStreamRecords, selectStreamsToRestore } from './artifacts.ts'
import { findNewerSnapshot, requireSpace, restoreScratch } from './restore.ts'
import { selectStreams } from './stream-selection.ts'
import { destroyScratch } from './scratch.ts'
import { readJournal, replaceStreams } from './replace-streams.ts'
import { verify } from './verify.ts'

export function createInPlaceRestore(config: NatsSourceConfig, endpoint: NatsEndpoint): InPlaceRestore {
  const defaultScratchDir = (manifest: Manifest) =>
    join(config.scratchDir ?? tmpdir(), `holdfast-restore-${manifest.source}-${manifest.id}`)
  return {
    fingerprint: () => withJetStream(endpoint, undefined, (js) => computeFingerprint(config, js)),
    check: (manifest, confirm, choice = {}) =>
      withJetStream(endpoint, undefined, (js) => checkPreconditions({ config, js, manifest, confirm, choice })),
    async stage(context, manifest, source, { dir, choice } = { dir: defaultScratchDir(manifest), choice: {} }) {
      try {
        const { target, bytes } = await restoreScratch(config, context, manifest, source, { dir, choice })
        const failed = (await verify(config, context, manifest, target, { depth: 'full', checks: [] })).filter(({ ok }) => !ok)
        if (failed.length === 0) return { database: target.database, bytes }
        const found = failed.slice(0, 5).map(({ name, expected, actual }) => `${name}: expected ${expected}, found ${actual}`)
        throw errors.verifyFailed(`the restored streams differ from the manifest: ${found.join('; ')}`, {
          object: `${manifest.source}/${manifest.id}`,
        })
      } finally {
        // The commit reads the snapshots from the repository again, so the scratch server is no longer needed.
        await destroyScratch(dir)
      }
    },
    async commit(manifest, confirm, _oid, filling) {
      if (!filling) throw errors.unexpected('a restore of streams needs the repository', { object: manifest.id })
      const fresh = (js: JetStream) => checkPreconditions({ config, js, manifest, confirm, choice: filling.choice })
      return withJetStream(endpoint, filling.context.signal, (js) => replaceStreams({ js, manifest, confirm, filling, fresh }))
    },
    rollback: (manifest, { dir } = { dir: defaultScratchDir(manifest), choice: {} }) => destroyScratch(dir),
  }
}

/**
 * Returns `<cluster or server>/<domain>/<account>/<digest of stream names and creation times>`. Creation times are included because stream
 * names are the same in every environment and after a stream is recreated.
 */
export async function computeFingerprint(config: NatsSourceConfig, js: JetStream): Promise<string> {
  const { server_name: name, server_id: id } = js.nc.info as unknown as Record<string, string | undefined>
  // A server without a configured name uses its ID, which changes at every start.
  const where = getClusterName(js) ?? (name === id ? 'unnamed' : name)
  const made = selectStreams(config, await listStreams(js)).map((info) => `${info.config.name} ${info.created}`)
  return [where, config.jsDomain ?? '-', await getAccountName(js), digestJson(made.sort()).slice(0, 16)].join('/')
}

async function getAccountName({ nc }: JetStream): Promise<string> {
  const answer = await nc.request('$SYS.REQ.USER.INFO', '', { timeout: 5_000 }).catch(() => undefined)
  return answer?.json<{ data?: { account?: string } }>().data?.account ?? '-'
}

interface PreconditionInput {
  config: NatsSourceConfig
  js: JetStream
  manifest: Manifest
  confirm: string
  choice: DriverRestoreOptions
}

async function checkPreconditions({ config, js, manifest, confirm, choice }: PreconditionInput): Promise<void> {
  const names = selectStreamsToRestore(manifest, choice.parts)
  await requireConfirmedStreams({ config, js, manifest, confirm })
  const version = js.nc.info?.version ?? ''
  const newer = findNewerSnapshot(version, manifest, names)
  if (newer)
    throw errors.versionUnfit(
      `Cannot restore ${newer.name}: its snapshot is from NATS ${newer.version}, and the server is NATS ${version}`,
      { object: newer.name, next: `update the server to ${newer.version} or later` },
    )
  const live = await listStreams(js)
  requireMode(choice, names, live)
  requireNoOverlap(manifest, names, live)
  await requireSafeFollowers(js, config, createLastSequenceLookup(manifest, names))
  await requireAccountQuota(js, manifest, names, live)
  await requireSpace(await findExistingScratchDir(config), manifest, names)
}

async function requireConfirmedStreams({ config, js, manifest, confirm }: Omit<PreconditionInput, 'choice'>): Promise<void> {
  const fingerprint = await computeFingerprint(config, js)
  // A partial restore changes the fingerprint. In that case, accept the confirmation stored in the journal.
  if (confirm !== '' && (await readJournal(js, manifest))?.confirm === confirm) return
  const target = 'the set of live streams'
  requireConfirmed(manifest, confirm, { fingerprint, name: target, meaning: 'these are the streams to replace' })
}

function requireMode({ mode }: DriverRestoreOptions, names: readonly string[], live: readonly StreamInfo[]): void {
  if (mode === 'upsert')
    throw errors.inputInvalid('Cannot use --mode upsert: a stream is always replaced as a whole', {
      object: 'mode',
      next: 'use --mode empty or --mode replace',
    })
  const existing = live.map((info) => info.config.name).filter((name) => names.includes(name))
  if (mode !== 'empty' || existing.length === 0) return
  throw errors.sourceUnfit(`Cannot restore with --mode empty: the server already has ${existing.join(', ')}`, {
    object: existing[0] ?? '',
    next: 'choose only missing streams with --part, or use --mode replace, which deletes the existing ones',
  })
}

/** Rejects overlapping subjects early. The server would reject them only after the live stream is deleted. */
function requireNoOverlap(manifest: Manifest, names: readonly string[], live: readonly StreamInfo[]): void {
  for (const name of names) {
    const { subjects } = getStreamRecords(manifest)[name] ?? { subjects: [] }
    for (const { config } of live) {
      if (names.includes(config.name)) continue
      const [mine, theirs] =
        subjects.flatMap((one) =>
          (config.subjects ?? []).filter((other) => doSubjectsOverlap(one, other)).map((other) => [one, other]),
        )[0] ?? []
      if (mine === undefined) continue
      throw errors.sourceUnfit(
        `Cannot restore ${name}: its subject ${mine} overlaps with ${theirs} of ${config.name}, which is not restored`,
        { object: config.name, next: `change the subjects of ${config.name}, or delete it, then start the restore again` },
      )
    }
  }
}

interface Account {
  storage: number
  memory: number
  limits: { max_storage: number; max_memory: number }
  tiers?: object
}

/** Checks the account's storage limits. Accounts with tiers are left to the server, which gets the restore request before any deletion. */
async function requireAccountQuota(
  js: JetStream,
  manifest: Manifest,
  names: readonly string[],
  live: readonly StreamInfo[],
): Promise<void> {
  const { storage, memory, limits, tiers } = await js.ask<Account>('INFO')
  if (tiers) return
  for (const kind of ['file', 'memory'] as const) {
    const [used, limit] = kind === 'file' ? [storage, limits.max_storage] : [memory, limits.max_memory]
    const sum = (bytes: number[]) => bytes.reduce((all, one) => all + one, 0)
    const freed = sum(live.filter(({ config }) => names.includes(config.name) && config.storage === kind).map(({ state }) => state.bytes))
    const need = sum(names.map((name) => getStreamRecords(manifest)[name]).map((one) => (one?.storage === kind ? one.bytes : 0)))
    if (limit < 0 || used - freed + need <= limit) continue
    throw errors.spaceShort(`Cannot restore: the account is limited to ${limit} bytes (${kind}), and would need ${used - freed + need}`, {
      object: kind,
      next: `raise the limit of the account, or restore single streams with --part`,
    })
  }
}

/** Returns `scratchDir` if it exists, otherwise the system's temporary directory. */
async function findExistingScratchDir({ scratchDir = tmpdir() }: NatsSourceConfig): Promise<string> {
  return statfs(scratchDir).then(
    () => scratchDir,
    () => tmpdir(),
  )
}

/** Returns true if one subject can match both patterns. NATS forbids this for two streams of the same account. */
export function doSubjectsOverlap(a: string, b: string): boolean {
  const [left, right] = [a.split('.'), b.split('.')]
  for (let index = 0; ; index += 1) {
    const [one, other] = [left[index], right[index]]
    if (one === undefined || other === undefined) return one === other
    if (one === '>' || other === '>') return true
    if (one !== other && one !== '*' && other !== '*') return false
  }
}
