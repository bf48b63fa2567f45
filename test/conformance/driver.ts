/**
 * Conformance suite that every driver must pass against a real source. Each driver's test file supplies the harness and
 * adds driver-specific tests.
 */
import { mkdtemp, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import type { VerificationCheck, Manifest } from '../../src/core/records/schemas.ts'
import { openSource, type Source } from '../../src/drivers/source.ts'
import type { DriverDefinition } from '../../src/driver-kit/driver.ts'
import type { SourceContext } from '../../src/driver-kit/job.ts'
import { resolveSecret } from '../../src/util/settings/secrets.ts'
import type { BackupRequest, RestoredInstance, UserDefinedCheck } from '../../src/driver-kit/job.ts'
import type { BackupOutput } from '../../src/core/records/driver-results.ts'
import type { DriverContext, Progress } from '../../src/core/progress.ts'
import { createArtifactSink } from '../../src/repository/stream/artifact-sink.ts'
import { createArtifactSource } from '../../src/repository/stream/artifact-source.ts'
import type { Store } from '../../src/repository/stores/store.ts'
import { createMemoryStore, type MemoryStore } from '../support/memory-store.ts'
import { type Identity, makeIdentity } from '../support/age.ts'
import { addChunkIndex, openDeltas } from '../support/deltas.ts'
import { manifestOf } from '../support/manifest.ts'
import { expectSandboxed } from './sandbox.ts'
import { usesDeltas } from '../../src/core/points/delta-policy.ts'

/**
 * A reversible change to a restored instance that verification must detect. `red` matches the names of the checks that
 * must fail.
 */
export interface Tampering {
  name: string
  change(target: RestoredInstance): Promise<void>
  undo(target: RestoredInstance): Promise<void>
  red: RegExp
}

export interface DriverHarness {
  driver: Source
  /** Returns the source's contents as text, for comparison before and after a read-only operation. */
  state(): Promise<string>
  /** Lists the sessions, slots, locks and files that Holdfast left on the source. */
  leftovers(): Promise<string[]>
  /** An existing directory for scratch instances that the engine's user can access. */
  scratchRoot: string
  /** Returns true if the instance has a running process or, for drivers without a server, if its files exist. */
  alive(dir: string): Promise<boolean>
  tamperings: Tampering[]
  /** Lists the gaps in the isolation of a restored instance. Empty if the instance is fully quarantined. */
  leaks(target: RestoredInstance): Promise<string[]>
  /**
   * User-defined checks: `holds` passes, each of `red` fails or is invalid, and `missingProgram` runs a program that is
   * not installed.
   */
  checks: { holds: UserDefinedCheck; red: UserDefinedCheck[]; missingProgram?: UserDefinedCheck }
  close(): Promise<void>
}

export interface Repository {
  store: MemoryStore
  identity: Identity
  dir: string
}

/** Binds a driver to a source named `orders`, as a worker does. */
export function openTestSource<C extends { driver: string }>(
  definition: DriverDefinition<C>,
  config: C,
  overrides: Partial<SourceContext<C>> = {},
): Source {
  const orchestrator = { address: '127.0.0.1:1', namespace: 'holdfast' }
  const driver = typeof definition === 'function' ? definition(config) : definition
  return openSource(driver, {
    source: 'orders',
    config,
    connection: '',
    secret: resolveSecret,
    orchestrator,
    ...overrides,
  })
}

export async function openRepository(): Promise<Repository> {
  const dir = await mkdtemp(join(tmpdir(), 'holdfast-conformance-'))
  return { store: createMemoryStore(), identity: await makeIdentity(dir), dir }
}

/** Creates a driver context that records progress events and aborts when `abortAt` returns true. */
export function contextFor(
  abortAt?: (progress: Progress, count: number) => boolean,
): DriverContext & { seen: Progress[] } {
  const cancel = new AbortController()
  const seen: Progress[] = []
  return {
    signal: cancel.signal,
    seen,
    onProgress(progress) {
      seen.push(progress)
      if (abortAt?.(progress, seen.length)) cancel.abort(new Error('stopped by the test'))
    },
  }
}

/**
 * Runs preflight and a backup, and returns the manifest without publishing it. If the driver uses deltas, the backup is
 * a delta of `request.base`, or else a full backup with a chunk index.
 */
export async function takePoint(
  driver: Source,
  { store, identity, source = 'orders' }: { store: Store; identity: Identity; source?: string },
  { previous, ...request }: BackupRequest & { previous?: Manifest },
  context: DriverContext = contextFor(),
): Promise<Manifest> {
  const { versions } = await driver.preflight(context)
  const sink = createArtifactSink({
    store,
    prefix: `holdfast/v1/${source}/${request.id}/data/`,
    attempt: request.attempt,
    recipients: [identity.recipient],
    signal: context.signal,
    onProgress: (progress) => context.onProgress(progress),
    firstPartBytes: 256 * 1024,
    deltas: usesDeltas(driver.increments) ? await openDeltas(store, request.base, previous) : undefined,
  })
  const capture = async (): Promise<BackupOutput> => {
    const snapshot = await driver.snapshots?.create(context, request)
    return driver.backup(context, { ...request, ...(snapshot && { snapshot }) }, sink)
  }
  // Like the workflow, remove the snapshot after every outcome, including cancellation.
  const captured = await capture().finally(() => driver.snapshots?.remove(contextFor(), request.id))
  return addChunkIndex(sink, { ...manifestOf(driver.kind, request, captured, versions), source }, request.base)
}

export const failures = (checks: VerificationCheck[]): VerificationCheck[] => checks.filter(({ ok }) => !ok)

let serial = 0
export const nextRequest = (attempt = 1): BackupRequest => ({
  id: `20251018_2145${String(30 + serial++).padStart(2, '0')}_manual`,
  kind: 'manual',
  attempt,
})

export function describeDriver(name: string, open: () => Promise<DriverHarness>): void {
  describe(`driver conformance: ${name}`, () => {
    let harness: DriverHarness
    let repository: Repository
    let manifest: Manifest
    beforeAll(async () => {
      harness = await open()
      repository = await openRepository()
    })
    afterAll(async () => {
      await harness?.close()
      if (repository) await rm(repository.dir, { recursive: true, force: true })
    })
    const source = (signal?: AbortSignal) =>
      createArtifactSource({
        store: repository.store,
        identityFile: repository.identity.file,
        ...(signal ? { signal } : {}),
      })
    const restore = (dir: string, context = contextFor()) =>
      harness.driver.restore(context, manifest, source(context.signal), { dir })
    const verify = (target: RestoredInstance, checks: UserDefinedCheck[] = []) =>
      harness.driver.verify(contextFor(), manifest, target, { depth: 'full', checks, artifacts: source() })

    it('passes preflight without changing the source', async () => {
      const before = await harness.state()
      const found = await harness.driver.preflight(contextFor())
      expect(found.checks.filter(({ ok, required }) => required && !ok)).toEqual([])
      expect(Object.keys(found.versions).length).toBeGreaterThan(0)
      expect(found.estimateBytes).toBeGreaterThan(0)
      expect(await harness.state()).toBe(before)
      expect(await harness.leftovers()).toEqual([])
    })

    it('leaves no uploads or leftovers if a backup is cancelled', async () => {
      const before = await harness.state()
      const context = contextFor(({ phase }) => phase !== 'preflight')
      await expect(takePoint(harness.driver, repository, nextRequest(), context)).rejects.toMatchObject({
        code: 'CANCELLED',
      })
      const left: string[] = []
      for await (const { key } of repository.store.pendingUploads('')) left.push(key)
      expect(left).toEqual([])
      expect(await harness.leftovers()).toEqual([])
      expect(await harness.state()).toBe(before)
    })

    it('returns a manifest that describes the backup, without changing the source', async () => {
      const before = await harness.state()
      manifest = await takePoint(harness.driver, repository, nextRequest())
      expect(manifest.content ?? manifest.reference ?? manifest.inventory).toBeDefined()
      expect(manifest.consistency.time).toMatch(/Z$/)
      expect(manifest.sizeBytes).toBeGreaterThan(0)
      expect(await harness.leftovers()).toEqual([])
      expect(await harness.state()).toBe(before)
    })

    describe('a restored instance', () => {
      let target: RestoredInstance
      const dir = () => join(harness.scratchRoot, 'restored')
      beforeAll(async () => {
        target = (await restore(dir())).target
      })

      it('is quarantined and passes verification repeatedly', async () => {
        expect(await harness.leaks(target)).toEqual([])
        for (let round = 1; round <= 2; round += 1) {
          const { holds } = harness.checks
          const checks = await verify(target, [holds])
          expect(failures(checks)).toEqual([])
          expect(checks.find(({ name }) => name === holds.name)).toMatchObject({ ok: true })
        }
      })

      it('runs its servers in the sandbox', () => expectSandboxed(harness.driver.kind, target))

      it('reports user-defined checks that fail or are invalid as failed results, and throws for a missing program', async () => {
        const { red, missingProgram } = harness.checks
        expect(failures(await verify(target, red)).map(({ name }) => name)).toEqual(red.map(({ name }) => name))
        if (missingProgram)
          await expect(verify(target, [missingProgram])).rejects.toMatchObject({ code: 'TOOL_MISSING' })
      })

      it('fails only the expected checks for each tampering', async () => {
        for (const { name, change, undo, red } of harness.tamperings) {
          await change(target)
          const found = failures(await verify(target)).map((check) => check.name)
          expect(found.length, name).toBeGreaterThan(0)
          expect(found, name).toEqual(found.map(() => expect.stringMatching(red)))
          await undo(target)
        }
        expect(failures(await verify(target))).toEqual([])
      })

      it('passes verification after a second restore into the directory of a running instance', async () => {
        target = (await restore(dir())).target
        expect(failures(await verify(target))).toEqual([])
      })

      it('is destroyed idempotently, including its processes', async () => {
        expect(await harness.alive(dir())).toBe(true)
        await harness.driver.destroy({ dir: dir() })
        await harness.driver.destroy({ dir: dir() })
        expect(await harness.alive(dir())).toBe(false)
      })
    })

    it('leaves no process if a restore is cancelled halfway, and succeeds on retry', async () => {
      const dir = join(harness.scratchRoot, 'halfway')
      let steps = 0
      await restore(
        dir,
        contextFor(() => {
          steps += 1
          return false
        }),
      )
      await harness.driver.destroy({ dir })
      await expect(
        restore(
          dir,
          contextFor((_, count) => count === Math.max(1, Math.floor(steps / 2))),
        ),
      ).rejects.toMatchObject({ code: 'CANCELLED' })
      expect(await harness.alive(dir)).toBe(false)
      const { target } = await restore(dir)
      expect(failures(await verify(target))).toEqual([])
      await harness.driver.destroy({ dir })
    })
  })
}
