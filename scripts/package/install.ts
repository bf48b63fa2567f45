/** Builds and unpacks the release archive of this machine, for tests and benchmarks. */
import { existsSync } from 'node:fs'
import { mkdir, rm } from 'node:fs/promises'
import { join } from 'node:path'
import { withLock } from '../../src/util/process/lock.mjs'
import { run } from '../../src/util/process/run.ts'
import { buildPackages, getArchiveName } from './archive.ts'
import type { Architecture } from './libraries.ts'

/** Names a directory in which the files of one test run share an archive. */
export const TARBALL_DIR_VARIABLE = 'HOLDFAST_TARBALL_DIR'

/** Builds the archive unless `dir` has it, and returns its path. */
export async function ensureArchive(dir: string, signal?: AbortSignal): Promise<string> {
  const architecture = process.arch as Architecture
  const archive = join(dir, getArchiveName(architecture))
  await withLock(`pack ${dir}`, async () => {
    if (!existsSync(archive)) await buildPackages(dir, { architectures: [architecture], signal })
  })
  return archive
}

/**
 * Unpacks a release archive, so that `dir` is the installation's folder. Returns the path of the `holdfast` command.
 */
export async function unpackRelease(archive: string, dir: string, signal?: AbortSignal): Promise<string> {
  await mkdir(dir, { recursive: true })
  await run(
    { program: 'tar', args: ['--extract', '--strip-components=1', '--file', archive, '--directory', dir] },
    { signal },
  )
  return join(dir, 'bin', 'holdfast')
}

/** Builds this checkout, and installs it in `dir`. Returns the path of the `holdfast` command. */
export async function installHoldfast(dir: string, { signal }: { signal?: AbortSignal } = {}): Promise<string> {
  await mkdir(dir, { recursive: true })
  const shared = process.env[TARBALL_DIR_VARIABLE]
  const archive = await ensureArchive(shared ?? dir, signal)
  const command = await unpackRelease(archive, dir, signal)
  if (!shared) await rm(archive)
  return command
}
