/**
 * Changes a site that is a Patroni cluster as a whole: pauses it for a fence, and turns it into a primary or a standby
 * cluster. A running Patroni is changed through its REST API, and a stopped one with patronictl.
 *
 * @see https://patroni.readthedocs.io/en/latest/standby_cluster.html
 */
import { readFile } from 'node:fs/promises'
import { join } from 'node:path'
import { parse } from 'yaml'
import { probeListener } from '../../util/concurrency/wait.ts'
import { errors, hasErrorCode, HoldfastError, messageOf } from '../../core/errors.ts'
import { parseJsonObject } from '../../util/network/http.ts'
import {
  changeClusterConfig,
  type ClusterConfig,
  getPatroniUrl,
  checkMembersListed,
  requireControl,
  type PatroniNode,
  readClusterConfig,
  setPaused,
} from '../../postgres/patroni/api.ts'
import { formatPermanentSlotCommand } from '../../postgres/patroni/permanent-slot.ts'
import { run, type RunResult } from '../../util/process/run.ts'
import { runUnderEpoch } from '../epoch.ts'
import { formatNodeAddresses, listNodes, type Site } from '../site.ts'

/** A node of a site that is a Patroni cluster. */
export type PatroniSite = Site & Required<Pick<Site, 'patroni'>>

export const isPatroni = (site: Site): site is PatroniSite => site.patroni !== undefined

/** Limits calls that need the configuration store, for which Patroni itself would wait much longer. */
const STORE_TIMEOUT_MS = 20_000
const PAUSE_TIMEOUT_MS = 3_000

/**
 * Pauses the cluster, so that no node is promoted while the others are fenced. Never throws: the fence of each node
 * does not depend on this, and a Patroni that has lost its configuration store promotes nothing.
 */
export async function pauseForFence(node: PatroniSite): Promise<void> {
  await setPaused([{ ...node, signal: AbortSignal.timeout(PAUSE_TIMEOUT_MS) }], true).catch(() => {})
}

/** Returns true unless the node's REST API refuses connections. */
export async function isPatroniListening(node: PatroniNode): Promise<boolean> {
  const { hostname, port, protocol } = new URL(getPatroniUrl(node))
  return (
    (await probeListener(hostname.replace(/^\[|\]$/g, ''), Number(port || (protocol === 'https:' ? 443 : 80)))) !== 'no'
  )
}

/** Runs patronictl. With `epoch`, an outdated run cannot. */
function runPatronictl(node: PatroniSite, words: string[], epoch?: number): Promise<RunResult> {
  const [program = '', ...args] = node.patroni.ctl
  const command = { program, args: [...args, ...words] }
  const options = { timeoutMs: STORE_TIMEOUT_MS, signal: node.signal }
  return (epoch === undefined ? run(command, options) : runUnderEpoch(node, epoch, command, options)).catch(
    (cause: unknown) => {
      if (!hasErrorCode(cause, 'PROCESS_FAILED', 'PROCESS_TIMEOUT', 'TOOL_MISSING')) throw cause
      throw errors.standbyUnhealthy(`Cannot use patronictl on ${node.host}: ${messageOf(cause).slice(-500)}`, {
        object: node.host,
        cause,
        next: `start the configuration store of ${node.name}, such as etcd, but not Patroni; and check patroni.ctl of the site`,
      })
    },
  )
}

const readStoredConfig = async (node: PatroniSite): Promise<ClusterConfig> =>
  parse((await runPatronictl(node, ['show-config'])).stdout) ?? {}

/** Sets keys of the dynamic configuration, also while Patroni is stopped. Null removes a key. */
async function editStoredConfig(
  node: PatroniSite,
  epoch: number,
  change: Record<string, string | number | null>,
): Promise<void> {
  const settings = Object.entries(change).flatMap(([key, value]) => ['--set', `${key}=${JSON.stringify(value)}`])
  await runPatronictl(node, ['edit-config', '--force', '--quiet', ...settings], epoch)
}

/** Ends the pause of a fence. A paused Patroni would not start its server. */
export const resumeAfterFence = (node: PatroniSite, epoch: number): Promise<void> =>
  editStoredConfig(node, epoch, { pause: null })

/**
 * Makes the cluster a standby cluster of `primary`, in which no node can accept writes. Call it before any of its
 * Patronis starts.
 *
 * @throws STANDBY_UNHEALTHY if patronictl fails, or the change cannot be read back.
 */
export async function demoteCluster(node: PatroniSite, primary: Site, epoch: number): Promise<void> {
  const { slot } = primary.database
  await editStoredConfig(node, epoch, {
    'standby_cluster.host': formatNodeAddresses(primary).host,
    // Configuration validation ensures that all nodes have this port.
    'standby_cluster.port': primary.port,
    'standby_cluster.primary_slot_name': slot,
    // No receiver reads from this slot in a standby cluster, so it would keep WAL for ever.
    [`slots.${slot}`]: null,
    pause: null,
  })
  if ((await readStoredConfig(node)).standby_cluster) return
  throw errors.standbyUnhealthy(
    `Cannot start ${node.name}: patronictl did not store standby_cluster, so it would become a second primary`,
    {
      object: node.name,
      next: 'check patroni.ctl of the site',
    },
  )
}

/** Makes a standby cluster the primary cluster. Patroni then promotes its standby leader. Idempotent. */
export const promoteCluster = (leader: PatroniSite): Promise<void> =>
  changeClusterConfig(leader, { standby_cluster: null, pause: null })

/**
 * Makes the group's slot permanent. Patroni then creates it, keeps it on every node, and does not drop it as unknown.
 */
export async function addPermanentSlot(primary: PatroniSite): Promise<void> {
  const { slot } = primary.database
  if (!(await readClusterConfig(primary)).slots?.[slot])
    await changeClusterConfig(primary, { slots: { [slot]: { type: 'physical' } } })
}

/**
 * Returns true if the configuration that Patroni last saved on this node describes a standby cluster. Works while
 * Patroni is stopped.
 */
export async function isInStandbyCluster({ dataDir }: Site): Promise<boolean> {
  return Boolean(
    parseJsonObject(await readFile(join(dataDir, 'patroni.dynamic.json'), 'utf8').catch(() => ''))['standby_cluster'],
  )
}

/**
 * Returns the reasons why a switch would fail in this cluster. Runs on the host of a running node, and never throws.
 *
 * @param options - `isUrgent` checks only what a promotion needs.
 */
export async function listPatroniProblems(
  node: PatroniSite,
  { isPrimary, isUrgent }: { isPrimary: boolean; isUrgent: boolean },
) {
  try {
    await requireControl(node)
    if (isUrgent) return []
    const { pause, slots } = await readStoredConfig(node)
    const { slot } = node.database
    return [
      await checkMembersListed(node, listNodes(node)),
      pause && `Patroni is paused in ${node.name}: patronictl resume`,
      isPrimary && !slots?.[slot] && `Patroni would drop the slot ${slot}: ${formatPermanentSlotCommand(slot)}`,
    ].filter((problem) => typeof problem === 'string')
  } catch (error) {
    return [describeWithAdvice(error)]
  }
}

const describeWithAdvice = (error: unknown): string =>
  `${messageOf(error)}${error instanceof HoldfastError ? `: ${error.next}` : ''}`
