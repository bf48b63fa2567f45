/** Runs whose target has changed in the configuration. The fake activities refuse as the guard of a worker does. */
import { ApplicationFailure, type WorkflowHandle } from '@temporalio/client'
import { expect, test } from 'vitest'
import { splitRunContext } from '../../src/contract/run-context.ts'
import { compareTargets } from '../../src/contract/run-targets.ts'
import { awaitView, INPUT, rejectionMessage, stage, start, useStage } from '../support/workflows/operator.ts'
import { failoverGroupFakes } from '../support/workflows/pair.ts'
import type { Fakes } from '../support/workflows/stage.ts'

useStage()

const PLANNED = { ...INPUT, mode: 'planned' }
const ORIGINAL = { 'sites.west.host': 'db2', 'sites.west.port': '5432', 'sites.west.dataDir': '/data' }
const STANDBY = { address: 'west:5433', dataDir: '/data', isLocal: true, running: true, role: 'standby', systemId: '1' }

const act = (handle: WorkflowHandle, action: string, fields: object = {}) =>
  handle.executeUpdate(action, { args: [{ actor: 'bo', reason: 'test', ...fields }] })
const awaitProblem = (handle: WorkflowHandle, text: string) =>
  awaitView(handle, ({ awaiting }) => Boolean(awaiting?.reason.includes(text)))
const approve = async (handle: WorkflowHandle) =>
  act(handle, 'approve', { planHash: (await awaitView(handle, ({ decision }) => Boolean(decision))).plan?.hash })
const count = (name: string) => stage.ran.filter((ran) => ran === name).length

/**
 * Returns fakes whose step `refusing` compares the run's target with the original settings plus `edit`.
 *
 * @param options - If `isFirstAttempt` is false, the refusal follows an attempt whose effect is unknown.
 */
function createFakes(refusing: string, edit: object, { isFirstAttempt = true, own = {} as Fakes } = {}): Fakes {
  const fakes = failoverGroupFakes({}, { identifySite: async () => STANDBY, ...own })
  return {
    ...fakes,
    describeGroup: async (input: object) => ({
      ...((await fakes['describeGroup']?.(input)) as object),
      runContext: { targets: { 'failoverGroups.shop': ORIGINAL } },
    }),
    async [refusing](input: object) {
      const actual = { 'failoverGroups.shop': { ...ORIGINAL, ...edit } }
      const targetChanges = compareTargets(splitRunContext(input).targets ?? {}, actual)
      if (targetChanges.length === 0) return fakes[refusing]?.(input)
      const details = { targetChanges, canReschedule: isFirstAttempt }
      throw ApplicationFailure.nonRetryable('refused', 'CONFIG_DIFFERS', details)
    },
  }
}

async function startRefused(input: object = PLANNED): Promise<WorkflowHandle> {
  const handle = await start(input)
  await approve(handle)
  await awaitProblem(handle, 'revert it')
  return handle
}

test('rolls back if a worker has refused every attempt of the promotion', async () => {
  await stage.play(createFakes('promoteReplica', { 'sites.west.port': '5433' }), async () => {
    const handle = await startRefused()
    await act(handle, 'abort')
    await expect(handle.result()).rejects.toMatchObject({ cause: { type: 'ABORTED' } })
    expect(stage.ran.slice(-3)).toEqual(['revokePromotion', 'unfence', 'writeAuditRecord'])
  })
})

test('does not start the old primary in that rollback if the standby has left recovery', async () => {
  const own = { revokePromotion: async () => ({ promoted: true }) }
  await stage.play(createFakes('promoteReplica', { 'sites.west.port': '5433' }, { own }), async () => {
    const handle = await startRefused()
    await act(handle, 'abort')
    await expect(handle.result()).rejects.toThrow()
    expect(stage.ran).not.toContain('unfence')
  })
})

test('once a promotion may have been sent, refuses a rollback and another server, and accepts another port', async () => {
  const edit: Record<string, string> = { 'sites.west.dataDir': '/other' }
  await stage.play(createFakes('promoteReplica', edit, { isFirstAttempt: false }), async () => {
    const handle = await startRefused()
    expect(await rejectionMessage(act(handle, 'abort'))).toMatch(/may have happened.*retry-step/)
    await act(handle, 'retryStep', { step: 'promoteReplica' })
    await awaitProblem(handle, 'must keep the same server')

    Object.assign(edit, ORIGINAL, { 'sites.west.port': '5433' })
    await act(handle, 'retryStep', { step: 'promoteReplica' })
    await approve(handle)
    expect(await handle.result()).toMatchObject({ outcome: 'success' })
    expect(count('fenceOldPrimary')).toBe(2)
  })
})

test('accepts another standby of the same cluster before the point of no return', async () => {
  await stage.play(createFakes('awaitReplay', { 'sites.west.dataDir': '/other' }), async () => {
    const handle = await startRefused()
    await act(handle, 'retryStep', { step: 'awaitReplay' })
    await approve(handle)
    expect(await handle.result()).toMatchObject({ outcome: 'success' })
  })
})

test('keeps its target if the fence no longer holds after the approval of a correction', async () => {
  const own = { signsOfLife: async () => ({ signs: ['its server answers'] }) }
  await stage.play(createFakes('awaitReplay', { 'sites.west.port': '5433' }, { own }), async () => {
    const handle = await startRefused(INPUT)
    await act(handle, 'retryStep', { step: 'awaitReplay' })
    await approve(handle)
    await awaitProblem(handle, 'not accepted: FENCE_UNVERIFIED')
    await act(handle, 'abort')
    await expect(handle.result()).rejects.toThrow()
    expect(stage.ran).not.toContain('promoteReplica')
  })
})

test('a refused rollback waits until the file is reverted', async () => {
  const edit = { 'sites.west.port': '5433' }
  const own = { awaitReplay: () => Promise.reject(ApplicationFailure.nonRetryable('behind', 'LAG_TOO_LARGE')) }
  await stage.play(createFakes('revokePromotion', edit, { own }), async () => {
    const handle = await start(PLANNED)
    await approve(handle)
    await awaitProblem(handle, 'behind')
    await act(handle, 'abort')
    await awaitProblem(handle, 'east stays stopped')
    Object.assign(edit, ORIGINAL)
    await expect(handle.result()).rejects.toMatchObject({ cause: { type: 'ABORTED' } })
    expect(stage.ran).toContain('unfence')
  })
})
