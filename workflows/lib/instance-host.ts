/** Finds the host of a restored instance. An instance stays on its host even if the primary moves. */
import { isCancellation, proxyActivities } from '@temporalio/workflow'
import type { RecoverActivities } from '../../activities/recover.ts'
import type { DiscardInput } from '../../src/contract/inputs.ts'
import { failure, partsOf } from './failure.ts'
import { control, data, onHost } from './options.ts'

const { hostsOf } = proxyActivities<RecoverActivities>(control)

/**
 * Returns the host that has the instance, or undefined if it is on a data worker.
 *
 * @throws SOURCE_UNREACHABLE if it was not found and some hosts did not respond.
 * @throws NOT_FOUND if no host has it.
 */
export async function hostOfInstance({ source, instance, host: named }: DiscardInput): Promise<string | undefined> {
  const { hosts } = named === undefined ? await hostsOf({ source }) : { hosts: [named] }
  const places = hosts.length > 0 ? hosts : [undefined]
  const asked = await Promise.all(places.map((host) => ask(host, source, instance)))
  const there = asked.find(({ found }) => found)
  if (there) return there.host
  const silent = asked.filter(({ why }) => why !== undefined)
  if (silent.length > 0) {
    const said = silent.map(({ host, why }) => `${host ?? 'the data worker'}: ${why}`).join('; ')
    throw failure('SOURCE_UNREACHABLE', `Cannot find ${instance}: some hosts did not answer (${said})`, {
      object: instance,
      next: 'start a worker there, then run the command again',
    })
  }
  throw failure('NOT_FOUND', `There is no instance "${instance}" of ${source} on ${hosts.join(', ') || 'the data worker'}`, {
    object: instance,
    next: 'check the name and the host in the report of the recovery',
  })
}

async function ask(host: string | undefined, source: string, instance: string): Promise<{ host?: string; found: boolean; why?: string }> {
  const at = host === undefined ? { ...data, scheduleToStartTimeout: '90s' as const } : onHost(host, { start: '20s', close: '2m' })
  try {
    const { findInstance } = proxyActivities<RecoverActivities>(at)
    const { found } = await findInstance.executeWithOptions({ summary: host ?? instance }, [{ source, instance }])
    return { ...(host !== undefined && { host }), found }
  } catch (error) {
    const { code, message } = partsOf(error)
    if (isCancellation(error) || !['TimeoutFailure', 'WORKER_UNREACHABLE'].includes(code)) throw error
    return { ...(host !== undefined && { host }), found: false, why: message }
  }
}
