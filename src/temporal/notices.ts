/**
 * Stores the problems that only `holdfast up` or a worker can observe in the metadata of the Temporal namespace. The
 * status reads them from there in any process, so they reach the command line, the web UI, the metrics and the
 * notifications.
 */
import type { Client } from '@temporalio/client'
import { isNewerTakeover, type Takeover } from '../core/records/takeovers.ts'

/** The text of each notice. An empty text means that there is no problem, and undefined that it was never checked. */
export interface Notices {
  /** Describes a loss of Temporal's state, until `holdfast apply` acknowledges it. */
  stateLost?: string
  /** The ISO time at which `holdfast up` created the state of its Temporal. Absent on any other Temporal server. */
  stateCreatedAt?: string
  /** Explains why the configuration file is not in use. */
  configRejected?: string
  /** Names the state folder if its disk is nearly full. */
  stateDiskLow?: string
  /** Explains why a control worker cannot look for the new databases of a server source. */
  discoveryFailed?: string
  /** Explains why a control worker cannot use the idle one of two Temporal servers. */
  standbyUnreachable?: string
}

/** What a control plane knows about takeovers. */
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
  'stateDiskLow',
  'discoveryFailed',
  'standbyUnreachable',
]

const KEY_PREFIX = 'holdfast.'

/** Returns the notices and the ownership of the client's namespace. */
export async function readNotices({ workflowService, options: { namespace } }: Client): Promise<Notices & Ownership> {
  const data = (await workflowService.describeNamespace({ namespace })).namespaceInfo?.data
  const [own, other] = ['own', 'replacedBy'].map(
    (name): Takeover | undefined => JSON.parse(data?.[KEY_PREFIX + name] || 'null') ?? undefined,
  )
  const notices = Object.fromEntries(NOTICE_NAMES.map((name) => [name, data?.[KEY_PREFIX + name]]))
  return { ...notices, own, replacedBy: isNewerTakeover(other, own) ? other : undefined }
}

/**
 * Returns true if Temporal may have forgotten a pause of retention: its state was lost, or is new and not checked yet.
 */
export const mayHaveLostPauses = ({ stateLost, stateCreatedAt }: Notices): boolean =>
  stateLost === undefined ? stateCreatedAt !== undefined : stateLost !== ''

/** Returns the ownership of the client's namespace. */
export const readOwnership: (client: Client) => Promise<Ownership> = readNotices

/** Returns the number of the namespace's last takeover, if any. Never throws, so that it cannot fail a backup. */
export const readTakeoverNumber = async (client: Client): Promise<number | undefined> =>
  (await readOwnership(client).catch(() => undefined))?.own?.number

/**
 * Records a takeover in the client's namespace, unless it has that one or a newer one. Returns the resulting ownership.
 */
export async function writeOwnership(client: Client, change: Ownership): Promise<Ownership> {
  const before = await readOwnership(client)
  for (const name of ['own', 'replacedBy'] as const)
    if (isNewerTakeover(change[name], before[name])) await writeNotice(client, name, JSON.stringify(change[name]))
  return readOwnership(client)
}

/** Sets one notice. Temporal keeps the other keys of the metadata. */
export async function writeNotice(
  { workflowService, options: { namespace } }: Client,
  name: keyof (Notices & Ownership),
  text: string,
): Promise<void> {
  await workflowService.updateNamespace({ namespace, updateInfo: { data: { [`${KEY_PREFIX}${name}`]: text } } })
}
