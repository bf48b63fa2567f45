/**
 * The step that promotes the Redis replica of the new site. If the master is reachable, `FAILOVER` swaps the roles
 * without losing a write.
 *
 * @see https://redis.io/docs/latest/commands/failover/
 */
import type { RedisStepConfig } from '../../config/schema.ts'
import { resolveSecret } from '../../util/settings/secrets.ts'
import { errors, messageOf } from '../../core/errors.ts'
import type { RedisClient, RedisInfo } from '../../drivers/redis/client.ts'
import { until } from '../../util/concurrency/wait.ts'
import { parseNameServer } from '../dns/records.ts'
import { formatCommand, formatSecret } from '../runbook/shell.ts'
import type { StepJob, StepType } from './step-type.ts'

type Step = RedisStepConfig

const REQUEST_TIMEOUT_MS = 3_000
/** The time for which the master holds writes while the replica catches up. */
const CATCH_UP_MS = 10_000

const getAddress = ({ addresses }: Step, site: string) => parseNameServer(addresses[site] ?? '')

export const redisStep: StepType<Step, { wasReplica: boolean }> = {
  describe: ({ addresses }, { to }) => `promote the Redis replica ${addresses[to]}`,

  async precheck(step, job) {
    const { from, to, mode } = job
    const replica = await readReplication(step, to, job)
    if (replica['role'] === 'master') {
      const other = await readReplication(step, from, job).catch(() => undefined)
      if (other?.['role'] !== 'master') return `${step.addresses[to]} is already the master`
      throw notReplicatingError(step, from, to, 'both are masters')
    }
    if (mode === 'planned') await requireReplica(step, from, to, job)
    return `${step.addresses[to]} is a replica; its link to the master is ${replica['master_link_status']}`
  },

  inspect: async (step, job) => ({ wasReplica: !(await isMaster(step, job.to, job)) }),

  async run(step, job) {
    const { from, to, mode } = job
    const promoted = `${step.addresses[to]} is the master`
    if (await isMaster(step, to, job)) return { detail: promoted }
    await job.requireCurrent()
    try {
      await swapRoles(step, from, to, job)
      return { detail: `${promoted}, and has all writes of ${step.addresses[from]}` }
    } catch (error) {
      if (mode === 'planned' || job.signal.aborted) throw error
    }
    await setMaster(step, to, ['NO', 'ONE'], job)
    if (!(await isMaster(step, to, job)))
      throw errors.checkFailed(`Redis at ${step.addresses[to]} has accepted REPLICAOF NO ONE, but is a replica`, {
        next: 'find the client that changes its replication, such as Sentinel, and retry the step',
      })
    return { detail: `${promoted}; it may lack the last writes, and ${step.addresses[from]} is not fenced` }
  },

  async undo(step, job, { wasReplica }) {
    const { from, to } = job
    if (!wasReplica || !(await isMaster(step, to, job))) return
    const { host, port } = getAddress(step, from)
    // Throws if the old master is down, because a replica of a dead or empty master would be worse than the promoted
    // server.
    if (await isMaster(step, from, job)) await setMaster(step, to, [host, String(port)], job)
    else await swapRoles(step, to, from, job)
  },

  runbook(step, { from, to, mode }) {
    const cli = (site: string, ...words: string[]) => formatRedisCli(step, site, words)
    const target = (site: string) => Object.values(getAddress(step, site)).map(String)
    const swap = (master: string, replica: string) => [
      cli(master, 'FAILOVER', 'TO', ...target(replica)),
      `until ${cli(replica, 'ROLE')} | grep -x master; do sleep 1; done`,
    ]
    if (mode === 'planned') return { run: swap(from, to), undo: swap(to, from) }
    return { run: [cli(to, 'REPLICAOF', 'NO', 'ONE')], undo: [cli(to, 'REPLICAOF', ...target(from))] }
  },
}

async function swapRoles(step: Step, master: string, replica: string, job: StepJob): Promise<void> {
  await requireReplica(step, master, replica, job)
  const { host, port } = getAddress(step, replica)
  await request(step, master, job, (client) => client.call('FAILOVER', 'TO', host, port, 'TIMEOUT', CATCH_UP_MS))
  try {
    const hasEnded = async () => (await readReplication(step, master, job))['master_failover_state'] === 'no-failover'
    await until(hasEnded, { timeoutMs: 2 * CATCH_UP_MS, label: 'the Redis failover', signal: job.signal })
  } catch (error) {
    // The master holds all writes until the failover ends.
    await request(step, master, {}, (client) => client.call('FAILOVER', 'ABORT')).catch(() => {})
    throw error
  }
  if (!(await isMaster(step, replica, job)))
    throw errors.checkFailed(`Redis at ${step.addresses[master]} gave up the failover to ${step.addresses[replica]}`, {
      next: 'read its log. The replica may lag, or masterauth may be missing on the master',
    })
  for (const site of [master, replica]) await saveRole(step, site, job)
}

async function setMaster(step: Step, site: string, master: string[], job: StepJob): Promise<void> {
  await request(step, site, job, (client) => client.call('REPLICAOF', ...master))
  await saveRole(step, site, job)
}

/**
 * Saves the role in redis.conf, so that a restart keeps it. A failure is ignored, because many servers have no writable
 * file.
 */
const saveRole = (step: Step, site: string, job: StepJob) =>
  request(step, site, job, (client) => client.call('CONFIG', 'REWRITE')).catch(() => {})

async function requireReplica(step: Step, master: string, replica: string, job: StepJob): Promise<void> {
  const { host, port } = getAddress(step, replica)
  const replicas = Object.values(await readReplication(step, master, job)).filter((line) => line.startsWith('ip='))
  if (replicas.some((line) => line.startsWith(`ip=${host},port=${port},state=online`))) return
  throw notReplicatingError(step, master, replica, `its replicas are: ${replicas.join('; ') || 'none'}`)
}

function notReplicatingError(step: Step, master: string, replica: string, reason: string) {
  const { host, port } = getAddress(step, master)
  return errors.checkFailed(
    `${step.addresses[replica]} does not replicate from Redis at ${step.addresses[master]}: ${reason}`,
    {
      next: `correct "addresses" of the step, or replace the data of ${step.addresses[replica]} by running there: REPLICAOF ${host} ${port}`,
    },
  )
}

const isMaster = async (step: Step, site: string, job: StepJob) =>
  (await readReplication(step, site, job))['role'] === 'master'

async function readReplication(step: Step, site: string, job: StepJob): Promise<RedisInfo> {
  const { readInfo } = await import('../../drivers/redis/client.ts')
  return request(step, site, job, (client) => readInfo(client, 'replication'))
}

async function request<T>(
  step: Step,
  site: string,
  { signal }: { signal?: AbortSignal },
  use: (client: RedisClient) => Promise<T>,
): Promise<T> {
  // Loaded lazily, because most groups have no Redis step.
  const { withServer } = await import('../../drivers/redis/client.ts')
  const { username, tls } = step
  const server = {
    ...getAddress(step, site),
    username,
    password: step.password && (await resolveSecret(step.password)),
    tls,
  }
  const send = () => withServer(server, use, { commandTimeout: REQUEST_TIMEOUT_MS })
  return until(send, { timeoutMs: REQUEST_TIMEOUT_MS, label: `Redis at ${step.addresses[site]}`, signal }).catch(
    (cause: unknown) => {
      throw errors.checkFailed(messageOf(cause), {
        cause,
        next: `check Redis at ${step.addresses[site]}, and the login settings of the step`,
      })
    },
  )
}

function formatRedisCli(step: Step, site: string, words: string[]): string {
  const { host, port } = getAddress(step, site)
  const { username, password, tls } = step
  const options = Object.entries({
    '--user': username,
    '--cacert': tls?.caFile,
    '--cert': tls?.certFile,
    '--key': tls?.keyFile,
  })
  const flags = [
    ...(tls ? ['--tls'] : []),
    ...options.flatMap(([flag, value]) => (value === undefined ? [] : [flag, value])),
  ]
  const environment = password ? `REDISCLI_AUTH=${formatSecret(password, `${step.name}_password`)} ` : ''
  return `${environment}${formatCommand(['redis-cli', '-e', '-h', host, '-p', String(port), ...flags, ...words])}`
}
