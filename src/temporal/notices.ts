/**
 * Stores the problems that only `holdfast up` or a worker can observe in the Temporal namespace, with its ownership.
 * The status reads them from there in any process, so they reach the command line, the web UI, the metrics and the
 * notifications.
 */
import type { Client } from '@temporalio/client'
import { messageOf } from '../core/errors.ts'
import { isNewerTakeover, type Takeover } from '../core/records/takeovers.ts'
import { logger } from '../util/logging/logger.ts'
import { readStoredValue, renewStoredValue, writeStoredValue } from './stored-values.ts'

/** The text of each notice. An empty text means that no problem was found, and undefined that it was never checked. */
export interface Notices {
  /** Describes a loss of Temporal's state, until `holdfast apply` acknowledges it. */
  stateLost?: string
  /** The ISO time at which `holdfast up` created the state of its Temporal. Absent on any other Temporal server. */
  stateCreatedAt?: string
  /** Explains why the configuration file is not in use. */
  configRejected?: string
  /** Names the variables of the container that differ from the configuration file. */
  variablesIgnored?: string
  /** Names the state folder if its disk is nearly full. */
  stateDiskLow?: string
  /** Explains why a control worker cannot look for the new databases of a server source. */
  discoveryFailed?: string
  /** Set if only outages have caused `discoveryFailed`: a JSON object with the `OutageKind` of each server source. */
  discoveryOutages?: string
  /** Explains why a control worker cannot use the idle one of two Temporal servers. */
  standbyUnreachable?: string
}

/** The takeovers that a control plane knows of. */
export interface Ownership {
  /** The last takeover by this control plane. */
  own?: Takeover
  /** The later takeover by another control plane, if there is one. */
  replacedBy?: Takeover
}

const NOTICE_NAMES = [
  'stateLost',
  'stateCreatedAt',
  'configRejected',
  'variablesIgnored',
  'stateDiskLow',
  'discoveryFailed',
  'discoveryOutages',
  'standbyUnreachable',
] as const satisfies (keyof Notices)[]

const OWNERSHIP_NAMES = ['own', 'replacedBy'] as const

/** Returns one notice of the client's namespace. */
export const readNotice = (client: Client, name: keyof Notices): Promise<string | undefined> =>
  readStoredValue(client, name)

/** Returns all notices and the ownership of the client's namespace. */
export async function readNotices(client: Client): Promise<Notices & Ownership> {
  const [ownership, ...notices] = await Promise.all([
    readOwnership(client),
    ...NOTICE_NAMES.map(async (name) => [name, await readNotice(client, name)]),
  ])
  return { ...Object.fromEntries(notices), ...ownership }
}

/**
 * Returns true if Temporal may have forgotten a pause of retention: its state was lost, or is new and not checked yet.
 */
export async function mayHaveLostPauses(client: Client): Promise<boolean> {
  const stateLost = await readNotice(client, 'stateLost')
  return stateLost === undefined ? (await readNotice(client, 'stateCreatedAt')) !== undefined : stateLost !== ''
}

/** Returns the ownership of the client's namespace. */
export async function readOwnership(client: Client): Promise<Ownership> {
  const [own, other] = await Promise.all(OWNERSHIP_NAMES.map((name) => readStoredValue<Takeover>(client, name)))
  return { own, replacedBy: isNewerTakeover(other, own) ? other : undefined }
}

/** Returns the number of the namespace's last takeover, if any. Never throws, so that it cannot fail a backup. */
export const readTakeoverNumber = async (client: Client): Promise<number | undefined> =>
  (await readStoredValue<Takeover>(client, 'own').catch(() => undefined))?.number

/**
 * Records a takeover in the client's namespace, unless it has that one or a newer one. Returns the resulting ownership.
 */
export async function writeOwnership(client: Client, change: Ownership): Promise<Ownership> {
  for (const name of OWNERSHIP_NAMES)
    if (isNewerTakeover(change[name], await readStoredValue(client, name)))
      await writeStoredValue(client, name, change[name])
  return readOwnership(client)
}

/** Sets one notice. */
export const writeNotice = (client: Client, name: keyof Notices, text: string): Promise<void> =>
  writeStoredValue(client, name, text)

/** Sets a notice if it has changed. An empty text ends the problem. */
export async function updateProblem(client: Client, name: keyof Notices, text: string): Promise<void> {
  if (text !== ((await readNotice(client, name)) ?? '')) await writeNotice(client, name, text)
}

/** Like {@link updateProblem}, but only logs a failure, so that the work continues. */
export const reportProblem = (client: Client, name: keyof Notices, text: string): Promise<void> =>
  updateProblem(client, name, text).catch((error: unknown) =>
    logger('worker').warn({ notice: name, text, error: messageOf(error) }, 'cannot update the status'),
  )

/** Keeps the notices and the ownership even if a user has terminated their workflows. */
export async function renewNotices(client: Client): Promise<void> {
  for (const name of [...OWNERSHIP_NAMES, ...NOTICE_NAMES]) await renewStoredValue(client, name)
}
