/** Finds the host of a restored instance. An instance stays on its host even if the primary moves. */
import { isCancellation } from '@temporalio/workflow'
import type { ParsedInput } from '../../src/contract/inputs.ts'
import { control, dataWorker, siteWorker } from './activity-options.ts'
import { rootFailure, workflowFailure } from './failure.ts'

/**
 * Returns the host of a restored instance, or undefined if the instance is on a worker of the shared data queue.
 *
 * @throws SOURCE_UNREACHABLE if the instance was not found and some hosts did not respond.
 * @throws NOT_FOUND if no host has the instance.
 */
export async function findInstanceHost({ source, instance, host: named }: ParsedInput<'discardInstance'>): Promise<string | undefined> {
  const { hosts } = named === undefined ? await control.listInstanceHosts({ source }) : { hosts: [named] }
  const candidates = hosts.length > 0 ? hosts : [undefined]
  const probes = await Promise.all(candidates.map((host) => probeHost(host, source, instance)))
  const index = probes.findIndex(({ found }) => found)
  if (index >= 0) return candidates[index]
  const problems = probes.flatMap(({ problem }) => problem ?? [])
  if (problems.length > 0)
    throw workflowFailure('SOURCE_UNREACHABLE', `Cannot find ${instance}: some hosts did not answer (${problems.join('; ')})`, {
      object: instance,
      next: 'start a worker there, then run the command again',
    })
  throw workflowFailure('NOT_FOUND', `There is no instance "${instance}" of ${source} on ${hosts.join(', ') || 'the data worker'}`, {
    object: instance,
    next: 'it may have expired. To see the instances: holdfast instance list',
  })
}

async function probeHost(host: string | undefined, source: string, instance: string): Promise<{ found: boolean; problem?: string }> {
  const worker = host
    ? siteWorker(host, { scheduleToStartTimeout: '20s', startToCloseTimeout: '2m' })
    : dataWorker(undefined, undefined, { scheduleToStartTimeout: '90s' })
  try {
    return await worker.findInstance({ source, instance }, host ?? instance)
  } catch (error) {
    const { code, reason } = rootFailure(error)
    if (isCancellation(error) || !['TimeoutFailure', 'WORKER_UNREACHABLE'].includes(code)) throw error
    return { found: false, problem: `${host ?? 'the data worker'}: ${reason}` }
  }
}
