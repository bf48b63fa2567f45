/** Finds the host of a restored instance. An instance stays on its host even if the primary moves. */
import { isCancellation, proxyActivities } from '@temporalio/workflow'
import type { PitrActivities } from '../../activities/restore/point-in-time.ts'
import type { DiscardInput } from '../../src/contract/inputs.ts'
import { workflowFailure, unwrapFailure } from './failure.ts'
import { CONTROL_OPTIONS, DATA_OPTIONS, hostOptions } from './activities.ts'

const { listInstanceHosts } = proxyActivities<PitrActivities>(CONTROL_OPTIONS)

/**
 * Returns the host that has the instance, or undefined if it is on a data worker.
 *
 * @throws SOURCE_UNREACHABLE if it was not found and some hosts did not respond.
 * @throws NOT_FOUND if no host has it.
 */
export async function findInstanceHost({ source, instance, host: named }: DiscardInput): Promise<string | undefined> {
  const { hosts } = named === undefined ? await listInstanceHosts({ source }) : { hosts: [named] }
  const candidates = hosts.length > 0 ? hosts : [undefined]
  const probes = await Promise.all(candidates.map((host) => probeHost(host, source, instance)))
  const match = probes.find(({ found }) => found)
  if (match) return match.host
  const unreachable = probes.filter(({ why }) => why !== undefined)
  if (unreachable.length > 0) {
    const reasons = unreachable.map(({ host, why }) => `${host ?? 'the data worker'}: ${why}`).join('; ')
    throw workflowFailure('SOURCE_UNREACHABLE', `Cannot find ${instance}: some hosts did not answer (${reasons})`, {
      object: instance,
      next: 'start a worker there, then run the command again',
    })
  }
  throw workflowFailure('NOT_FOUND', `There is no instance "${instance}" of ${source} on ${hosts.join(', ') || 'the data worker'}`, {
    object: instance,
    next: 'check the name and the host in the report of the recovery',
  })
}

async function probeHost(
  host: string | undefined,
  source: string,
  instance: string,
): Promise<{ host?: string; found: boolean; why?: string }> {
  const options =
    host === undefined ? { ...DATA_OPTIONS, scheduleToStartTimeout: '90s' as const } : hostOptions(host, { start: '20s', close: '2m' })
  try {
    const { findInstance } = proxyActivities<PitrActivities>(options)
    const { found } = await findInstance.executeWithOptions({ summary: host ?? instance }, [{ source, instance }])
    return { ...(host !== undefined && { host }), found }
  } catch (error) {
    const { code, message } = unwrapFailure(error)
    if (isCancellation(error) || !['TimeoutFailure', 'WORKER_UNREACHABLE'].includes(code)) throw error
    return { ...(host !== undefined && { host }), found: false, why: message }
  }
}
