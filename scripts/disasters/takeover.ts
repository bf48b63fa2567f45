/** The scenarios in which east is lost together with the control host and its Temporal. */
import { join } from 'node:path'
import { quoteShellArg } from '../../src/core/shell.ts'
import type { PointListing } from '../../src/history/list-points.ts'
import { readCommits } from './guarantees.ts'
import { awaitFailoverPage, readJson, readPages, requestPage, runCommand, startRun } from './operator.ts'
import { awaitCommand, queryHost, readBlock } from './setup.ts'
import {
  awaitAlarms,
  awaitCommits,
  awaitFenceAfterReturn,
  type Disaster,
  failOver,
  region,
  returnToNormal,
} from './steps.ts'
import { until } from '../../src/util/concurrency/wait.ts'

/**
 * The number of commits that a writer makes in about a minute, which is the time within which a returned primary must
 * be fenced.
 */
const COMMITS_PER_MINUTE = 600

/**
 * West takes over and is promoted. East returns with its old Temporal, and the group and the control plane move back.
 */
export async function loseRegionWithTemporal(disaster: Disaster): Promise<void> {
  const { bed, record, measure } = disaster
  const { failedAt, command } = await cutAndTakeOver(disaster)
  await failOver(disaster, command)

  // The two commands so far must have led to a backup.
  const listPoints = async () => (await readJson<PointListing>(bed, 'holdfast point list shop')).points
  const before = await listPoints()
  const first = before.find(
    ({ createdAt, repositories }) => Date.parse(createdAt) >= failedAt && repositories?.includes('dr'),
  )
  if (!first) throw new Error('West has no backup after the takeover and the failover')
  measure('takeoverBackup', Date.parse(first.completedAt) - failedAt)

  // The client is outside east, so the gap in its commits is the outage.
  const resumed = await awaitCommits(disaster, 'client', (await awaitCommits(disaster, 'west', failedAt)).at)
  const last = (await readCommits(bed, record.startedAt)).findLast(
    ({ writer, at }) => writer === 'client' && at < resumed.at,
  )
  const reported = record.switches.at(-1)?.measurement.rto.seconds
  if (!last || reported === undefined) throw new Error('The failover reported no recovery time')
  bed.say(`  reported recovery time: ${reported} s; outage of the client: ${(resumed.at - last.at) / 1000} s`)
  measure('reportedRecovery', Math.abs(reported * 1000 - (resumed.at - last.at)))

  await awaitFenceAfterReturn(disaster)
  await awaitStoppedControlPlane(disaster, failedAt)
  const after = (await listPoints()).map(({ id }) => id)
  const deleted = before.filter(({ id }) => !after.includes(id))
  if (deleted.length > 0) throw new Error(`The return of east deleted ${deleted.map(({ id }) => id).join(', ')}`)

  await returnToNormal(disaster)
  await moveBack(disaster)
}

/** The approver rejects the failover, so east must still be the primary when it returns. */
export async function rejectFailoverAfterTakeover(disaster: Disaster): Promise<void> {
  const { bed } = disaster
  const { failedAt, command } = await cutAndTakeOver(disaster)
  const run = await startRun(bed, command)
  await awaitCommand(bed.hosts.spare, `holdfast run reject ${run} --reason 'east may be alive' --by bo`)

  const returnedAt = Date.now()
  await bed.heal()
  await awaitStoppedControlPlane(disaster, failedAt)
  await awaitCommits(disaster, 'east', returnedAt, COMMITS_PER_MINUTE)
  if ((await queryHost(bed.hosts.west, 'select pg_is_in_recovery()')) !== 't')
    throw new Error('West was promoted without an approval')
  await awaitAlarms(disaster, 'the new control plane to see the primary', (titles) => titles.length === 0)
  await moveBack(disaster)
}

/** Cuts off east with control, runs the command of the guide on spare, and returns the command of the P1 message. */
async function cutAndTakeOver({ bed, measure }: Disaster): Promise<{ failedAt: number; command: string }> {
  const failedAt = Date.now()
  await bed.cut([...region('east'), 'control'])
  const start = (name: string, command: string) => {
    const log = quoteShellArg(join(bed.dir, `spare-${name}.log`))
    return bed.hosts.spare.shell(
      `setsid -f sh -c ${quoteShellArg(`echo $$ >/run/${name}.pid; exec ${command}`)} </dev/null >>${log} 2>&1`,
    )
  }
  const takeOver = readBlock('holdfast take-over\n').trim()
  bed.say(`  ana, on spare: ${takeOver}`)
  await start('take-over', takeOver)
  bed.operatorHost = 'spare'

  const { command, title, receivedAt } = await awaitFailoverPage(bed, failedAt)
  bed.say(`  P1: ${title}`)
  measure('takeoverPage', receivedAt - failedAt)

  // Only the simulated operators need the page, to poll the state of a run cheaply.
  await start('serve', 'holdfast serve')
  const isServing = () =>
    requestPage(bed, '/api/v1/runs').then(
      () => true,
      () => false,
    )
  await until(isServing, { timeoutMs: 60_000, everyMs: 250, label: 'the page on spare' })
  return { failedAt, command }
}

/** Waits until the Temporal on control has no schedules, and requires that exactly one message says so. */
async function awaitStoppedControlPlane({ bed }: Disaster, since: number): Promise<void> {
  await awaitCommand(bed.hosts.control, `temporal schedule list >/tmp/schedules && ! grep -q holdfast/ /tmp/schedules`)
  const count = async () =>
    (await readPages(bed)).filter(({ title, receivedAt }) => receivedAt >= since && /taken over/.test(title)).length
  const messages = await until(async () => (await count()) || undefined, {
    timeoutMs: 120_000,
    everyMs: 500,
    label: 'the message about the takeover',
  })
  if (messages !== 1) throw new Error(`The old control plane announced its end ${messages} times`)
}

/**
 * Moves the control plane back to east with the command of the guide, and stops everything on spare except its
 * Temporal.
 */
async function moveBack({ bed }: Disaster): Promise<void> {
  const command = readBlock('take-over --back').trim()
  bed.say(`  ana, on control: ${command}`)
  const { exitCode, stderr } = await runCommand(bed, command, 'control')
  if (exitCode !== 0) throw new Error(`${command} exited with ${exitCode}: ${stderr}`)
  bed.operatorHost = 'control'
  await awaitCommand(bed.hosts.spare, `temporal schedule list >/tmp/schedules && ! grep -q holdfast/ /tmp/schedules`)
  await bed.hosts.spare.shell('kill -INT $(cat /run/take-over.pid /run/serve.pid)')
  // The page on control follows within half a minute.
  const isBack = async () => !/takenOver/.test((await requestPage(bed, '/api/v1/status')).stdout)
  await until(isBack, { timeoutMs: 120_000, everyMs: 2_000, label: 'the page on control to follow' })
}
