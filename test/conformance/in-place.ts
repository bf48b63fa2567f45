/**
 * Conformance suite for the restore in place. It kills the process with SIGKILL during `stage` and at each step of
 * `commit`, and checks that a retry finishes the restore and that a rollback leaves consistent data. in-place-child.ts
 * defines the steps.
 */
import { mkdir, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { text } from 'node:stream/consumers'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import type { SampleSource } from '../../scripts/sources/sample.ts'
import { createAccessibleTempDir } from '../../scripts/toolbox/postgres.ts'
import { sourceSchema } from '../../src/config/schema.ts'
import type { DriverRestoreOptions } from '../../src/driver-kit/job.ts'
import type { InPlaceRequest } from '../../src/drivers/source.ts'
import { processesIn, stopProcessesIn } from '../../src/util/process/find-processes.ts'
import { launch } from '../../src/util/process/launch.ts'
import { pathExists } from '../../src/util/filesystem/missing-files.ts'
import { makeIdentity } from '../support/age.ts'
import { contextFor, nextRequest, takePoint } from './driver.ts'
import { type KilledStep, openInPlaceSource } from './in-place-source.ts'

/**
 * A live source that the suite backs up, changes and restores. `change` is called only while it has the contents of the
 * backup.
 */
export type InPlaceSample = Omit<SampleSource, 'destroy'>

/** One commit path of a driver. */
export interface InPlaceCase {
  name: string
  driver: string
  /**
   * True if a rollback after a killed commit leaves either the old or the restored data. Otherwise only a retry gives
   * consistent data.
   */
  isAtomic: boolean
  /** True if the driver uses `commitOnce`. */
  hasCommitJournal?: boolean
  options?: DriverRestoreOptions
  open(dir: string): Promise<InPlaceSample>
}

const CHILD = join(import.meta.dirname, 'in-place-child.ts')
/** A step number that is never reached, so that the child process is killed after its method has returned. */
const AFTER_RETURN = -1
const MAX_STEPS = 50

/** Declares the suite for one case. */
export function describeInPlace(testCase: InPlaceCase): void {
  describe(`restore in place: ${testCase.name}`, () => {
    let root: string
    let sample: InPlaceSample
    let startRestore: Awaited<ReturnType<typeof backUp>>
    beforeAll(async () => {
      root = await createAccessibleTempDir('holdfast-in-place-')
      await mkdir(join(root, 'source'))
      sample = await testCase.open(join(root, 'source'))
      expect(sample.driver).toBe(testCase.driver)
      startRestore = await backUp(sample, root, testCase.options)
    })
    afterAll(async () => {
      await sample?.close()
      await stopProcessesIn(root)
      await rm(root, { recursive: true, force: true })
    })

    it('keeps the live data if staging is killed, and leaves nothing after the rollback', async () => {
      const { inPlace, request, changed, kill, expectNoLeftovers } = await startRestore()
      const killStaging = async (step: number) => {
        const killed = await kill({ method: 'stage', step })
        expect(await sample.contents(), killed.name).toBe(changed)
        return killed
      }
      await killStaging(1)
      const last = await killStaging(AFTER_RETURN)
      const middle = await killStaging(Math.ceil(last.number / 2))
      await inPlace.rollback(request)
      expect(await sample.contents()).toBe(changed)
      await expectNoLeftovers(middle.name)
    })

    it('refuses a wrong confirmation, and finishes although the commit is killed at every step', async () => {
      const { inPlace, request, confirm, changed, backedUp, kill, expectNoLeftovers } = await startRestore()
      await expect(inPlace.check(request, 'wrong')).rejects.toMatchObject({ code: 'CONFIRM_MISMATCH' })
      const { staged } = await inPlace.stage(request)
      await expect(inPlace.commit(request, 'wrong', staged)).rejects.toMatchObject({ code: 'CONFIRM_MISMATCH' })
      expect(await sample.contents()).toBe(changed)

      // Each attempt resumes the previous one and is killed one step later, so the data is staged only once.
      const steps: string[] = []
      for (;;) {
        const killed = await kill({ method: 'commit', step: 1, ignored: steps, staged })
        if (killed.hasReturned) break
        steps.push(killed.name)
        expect(steps.length, `the name of a step differs between attempts: ${killed.name}`).toBeLessThan(MAX_STEPS)
      }
      expect(
        steps.length,
        'the commit must report a progress phase before and after it changes data',
      ).toBeGreaterThanOrEqual(2)
      expect(await sample.contents()).toBe(backedUp)
      await inPlace.commit(request, confirm, staged)
      expect(await sample.contents()).toBe(backedUp)
      await expectNoLeftovers(steps.join(', '))
    })

    if (testCase.hasCommitJournal)
      it('keeps later writes if a finished commit is retried, and leaves nothing after the cleanup', async () => {
        const { inPlace, request, confirm, expectNoLeftovers } = await startRestore()
        const { staged } = await inPlace.stage(request)
        await inPlace.commit(request, confirm, staged)
        await sample.change()
        const changed = await sample.contents()
        const { needsCleanup } = await inPlace.commit(request, confirm, staged)
        if (needsCleanup) await inPlace.rollback(request)
        expect(await sample.contents()).toBe(changed)
        await expectNoLeftovers('after the retry')
        expect(await pathExists(`${request.dir}-commit`)).toBe(false)
      })

    if (!testCase.isAtomic) return
    it('leaves the old or the restored data if the commit is killed at any step and rolled back', async () => {
      for (let step = 1; ; step += 1) {
        const { inPlace, request, changed, backedUp, kill, expectNoLeftovers } = await startRestore()
        const { staged } = await inPlace.stage(request)
        const killed = await kill({ method: 'commit', step, staged })
        await inPlace.rollback(request)
        expect(killed.hasReturned ? [backedUp] : [changed, backedUp], killed.name).toContain(await sample.contents())
        await expectNoLeftovers(killed.name)
        if (killed.hasReturned) break
      }
    })
  })
}

/** Takes the backup. Returns a function that makes the live data differ from it, and starts a confirmed restore. */
async function backUp(sample: InPlaceSample, root: string, options?: DriverRestoreOptions) {
  // The child process inherits these variables.
  Object.assign(process.env, sample.env)
  const config = sourceSchema.parse({ driver: sample.driver, repository: 'hot', ...sample.config })
  const identity = await makeIdentity(root)
  const serialized = { config, storeDir: join(root, 'repository'), identityFile: identity.file }
  await mkdir(serialized.storeDir)
  const { source, inPlace, store, artifacts } = await openInPlaceSource(serialized)
  const backedUp = await sample.contents()
  const manifest = await takePoint(source, { store, identity }, nextRequest())
  let restores = 0
  return async () => {
    if ((await sample.contents()) === backedUp) await sample.change()
    const changed = await sample.contents()
    expect(changed).not.toBe(backedUp)
    restores += 1
    const dir = join(root, `restore-${restores}`)
    const request: InPlaceRequest = { context: contextFor(), manifest, artifacts, dir, options }
    const confirm = await inPlace.fingerprint(request.context, options)
    await inPlace.check(request, confirm)
    const kill = (at: { method: 'stage' | 'commit'; step: number; ignored?: string[]; staged?: unknown }) =>
      runChild(root, { ...serialized, manifest, dir, options, confirm, ignored: [], ...at })
    const expectNoLeftovers = async (message: string) => {
      // A server notices a closed connection with a delay.
      await expect.poll(() => sample.leftovers(), { message }).toEqual([])
      expect(await processesIn(dir), message).toEqual([])
      expect(await pathExists(dir), message).toBe(false)
    }
    return { inPlace, request, confirm, backedUp, changed, kill, expectNoLeftovers }
  }
}

async function runChild(root: string, input: { ignored: string[] } & Record<string, unknown>): Promise<KilledStep> {
  const file = join(root, 'child.json')
  await writeFile(file, JSON.stringify(input))
  const { child, exited } = launch({ program: process.execPath, args: [CHILD, file] }, ['ignore', 'pipe', 'pipe'])
  const [output = '', errors] = await Promise.all(
    [child.stdout, child.stderr].map((stream) => (stream ? text(stream) : '')),
  )
  expect(
    (await exited).signal,
    `the attempt failed; earlier attempts were killed at [${input.ignored}]\n${errors}`,
  ).toBe('SIGKILL')
  return JSON.parse(output)
}
