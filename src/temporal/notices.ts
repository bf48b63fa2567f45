/**
 * Stores the problems that only `holdfast up` or a worker can observe in the metadata of the Temporal namespace. The status reads them from there in any
 * process, so they reach the command line, the web UI, the metrics and the notifications.
 */
import type { Client } from '@temporalio/client'

/** The text of each notice. An empty text means that there is no problem, and undefined that it was never checked. */
export interface Notices {
  /** Describes a loss of Temporal's state, until `holdfast apply` acknowledges it. */
  stateLost?: string
  /** Explains why the configuration file is not in use. */
  configRejected?: string
  /** Names the state folder if its disk is nearly full. */
  stateDiskLow?: string
  /** Explains why a control worker cannot look for the new databases of a server source. */
  discoveryFailed?: string
}

const KEY_PREFIX = 'holdfast.'

/** Returns the notices of the client's namespace. */
export async function readNotices({ workflowService, options: { namespace } }: Client): Promise<Notices> {
  const data = (await workflowService.describeNamespace({ namespace })).namespaceInfo?.data
  return Object.fromEntries(
    ['stateLost', 'configRejected', 'stateDiskLow', 'discoveryFailed'].map((name) => [name, data?.[KEY_PREFIX + name]]),
  )
}

/** Sets one notice. Temporal keeps the other keys of the metadata. */
export async function writeNotice({ workflowService, options: { namespace } }: Client, name: keyof Notices, text: string): Promise<void> {
  await workflowService.updateNamespace({ namespace, updateInfo: { data: { [`${KEY_PREFIX}${name}`]: text } } })
}
