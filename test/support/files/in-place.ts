/** Shared fixtures for restore tests of the files driver: a source directory and a repository per test. */
import { mkdir, mkdtemp, readdir, readFile, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { basename, join } from 'node:path'
import { afterAll, afterEach, beforeAll, beforeEach } from 'vitest'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import type { Source } from '../../../src/drivers/source.ts'
import type { DriverRestoreOptions } from '../../../src/driver-kit/job.ts'
import { filesSource } from '../../../src/drivers/files/config.ts'
import { driver as filesDriver } from '../../../src/drivers/files/driver.ts'
import { createArtifactSource } from '../../../src/repository/stream/artifact-source.ts'
import { createMemoryStore } from '../memory-store.ts'
import {
  contextFor,
  nextRequest,
  openRepository,
  openTestSource,
  type Repository,
  takePoint,
} from '../../conformance/driver.ts'

export let dir: string
export let root: string
export let repository: Repository

/** Registers the setup and teardown hooks for the calling test file. */
export function useFolder(): void {
  beforeAll(async () => {
    repository = await openRepository()
  })
  afterAll(() => rm(repository.dir, { recursive: true, force: true }))
  beforeEach(async () => {
    dir = await mkdtemp(join(tmpdir(), 'holdfast-files-'))
    root = join(dir, 'root')
    await mkdir(root)
    repository = { ...repository, store: createMemoryStore() }
  })
  afterEach(() => rm(dir, { recursive: true, force: true }))
}

export const driverOf = (more: object = {}) =>
  openTestSource(filesDriver, filesSource.parse({ driver: 'files', repository: 'hot', root, ...more }))
export const source = () => createArtifactSource({ store: repository.store, identityFile: repository.identity.file })
export const put = async (name: string, text = name): Promise<void> => {
  await mkdir(join(root, name, '..'), { recursive: true })
  await writeFile(join(root, name), text)
}
export const text = (name: string) => readFile(join(root, name), 'utf8').catch(() => undefined)
export const take = (driver = driverOf()): Promise<Manifest> => takePoint(driver, repository, nextRequest())
export const live = (driver = driverOf()) => driver.inPlace as NonNullable<Source['inPlace']>
/** Returns a scratch directory for one run. It is not next to the root, so `siblingsOfRoot` does not list it. */
export const scratchDir = (run: string) => join(repository.dir, basename(dir), run)
export const requestFor = (manifest: Manifest, options: DriverRestoreOptions = {}) => ({
  context: contextFor(),
  manifest,
  artifacts: source(),
  dir: scratchDir('restore-1'),
  options,
})

/** Confirms, checks and stages a restore in place. The returned `swap` commits it. */
export async function restoreOver(manifest: Manifest, options: DriverRestoreOptions = {}, driver = driverOf()) {
  const request = requestFor(manifest, options)
  const confirm = await live(driver).fingerprint(contextFor())
  await live(driver).check(request, confirm)
  const { staged } = await live(driver).stage(request)
  return { swap: () => live(driver).commit(request, confirm, staged), confirm, staged }
}
export const diff = (manifest: Manifest, options: DriverRestoreOptions = {}, driver = driverOf()) =>
  live(driver).diff?.(requestFor(manifest, options))
/** Lists the entries next to the root directory, to detect leftovers. */
export const siblingsOfRoot = async () => (await readdir(dir)).filter((name) => name !== 'root').sort()
