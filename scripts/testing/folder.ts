/**
 * The temporary directory of a test run. It is on tmpfs if possible, because a run creates hundreds of clusters of a
 * thousand files each.
 */
import { chmod, lstat, mkdir, readdir, rm, statfs, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { listMountPoints } from '../../src/driver-kit/directory-swap.ts'
import { run } from '../../src/util/process/run.ts'
import { isRunning } from '../toolbox/running.ts'

export interface TestFolder {
  /** The `TMPDIR` of the tests. The run fails if the tests leave any file in it. */
  tests: string
  report: string
  workflows: string
  /** Node's compile cache, shared by all processes of the run. */
  compiled: string
  /** Directory for PostgreSQL data directory templates, which tests copy instead of running initdb. */
  templates: string
  /** Directory for the release archive, which is built once for all test files. */
  tarballs: string
  remove(): Promise<void>
}

const TMPFS_DIR = '/dev/shm'
const GIB = 2 ** 30
/**
 * Free tmpfs space and free memory, in bytes, that are required to run the tests on tmpfs. A test file with PostgreSQL
 * clusters uses about 0.5 GiB, and four files run at once. The servers need the remaining memory.
 */
export const REQUIRED_SPACE = { files: 6 * GIB, memory: 10 * GIB }

/**
 * Creates the test run's temporary directory, under `TMPDIR` if that variable is set, and otherwise preferably on
 * tmpfs. Also removes the directories that killed test runs left behind.
 */
export async function openTestFolder(): Promise<TestFolder> {
  const inMemory = !process.env['TMPDIR'] && (await canHostTests(TMPFS_DIR, REQUIRED_SPACE))
  const parent = inMemory ? TMPFS_DIR : tmpdir()
  await removeAbandoned(parent)
  // Keep the path short, because it contains Unix sockets, whose paths are limited to 107 bytes.
  const base = join(parent, `hf-${process.pid}`)
  const [tests, compiled, templates, tarballs] = [
    join(base, 't'),
    join(base, 'compiled'),
    join(base, 'templates'),
    join(base, 'tarballs'),
  ]
  await mkdir(base)
  for (const folder of [tests, compiled, templates, tarballs]) {
    await mkdir(folder)
    // Same mode as /tmp, because servers that run as another user store their data here.
    await chmod(folder, 0o1777)
  }
  const remove = () => unmountAndRemove(base)
  return {
    tests,
    report: join(base, 'report.json'),
    workflows: join(base, 'workflows.js'),
    compiled,
    templates,
    tarballs,
    remove,
  }
}

/**
 * Returns true if `folder` is on tmpfs, has enough space and memory, and supports executable files and extended
 * attributes.
 */
export async function canHostTests(folder: string, required: typeof REQUIRED_SPACE): Promise<boolean> {
  const found = await statfs(folder).catch(() => undefined)
  if (
    found?.type !== 0x01021994 ||
    found.bavail * found.bsize < required.files ||
    process.availableMemory() < required.memory
  )
    return false
  const probe = join(folder, `hf-probe-${process.pid}`)
  try {
    await writeFile(probe, `#!/usr/bin/env python3\nimport os\nos.setxattr(__file__, 'user.holdfast', b'1')\n`, {
      mode: 0o755,
    })
    await run({ program: probe, args: [] })
    return true
  } catch {
    return false
  } finally {
    await rm(probe, { force: true })
  }
}

/** Removes the temporary directories that the current user's killed test runs left in `parent`. */
export async function removeAbandoned(parent: string): Promise<void> {
  for (const name of await readdir(parent)) {
    const pid = Number(/^hf-(\d+)$/.exec(name)?.[1])
    if (!pid || (isRunning(pid) && pid !== process.pid)) continue
    const path = join(parent, name)
    if ((await lstat(path)).uid === process.getuid?.()) await unmountAndRemove(path)
  }
}

/** A test that was killed may have left a file system mounted below `path`. */
async function unmountAndRemove(path: string): Promise<void> {
  for (const mount of (await listMountPoints(path)).sort().reverse())
    await run({ program: 'umount', args: ['--lazy', mount] })
  await rm(path, { recursive: true, force: true, maxRetries: 5 })
}
