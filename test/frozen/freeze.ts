/**
 * `npm run freeze`: writes the frozen repositories and histories of the current version. It needs root, and refuses
 * once that version has a tag. `--only` names one part to write: repositories, pieces or histories.
 */
import { spawnSync } from 'node:child_process'
import { cp, mkdir, readdir, rm, writeFile } from 'node:fs/promises'
import { hostname } from 'node:os'
import { join } from 'node:path'
import { parseArgs } from 'node:util'
import { createCleanup } from '../../scripts/quickstart/stack.ts'
import { ensureForFastTests } from '../../scripts/toolbox/ensure.ts'
import { createAccessibleTempDir } from '../../scripts/toolbox/postgres.ts'
import { VERSION } from '../../src/core/version.ts'
import { CHECKSUM_FILE, getFrozenDir, isTagged, listChecksums } from './frozen.ts'

/** The records contain the name of the host, so they are written in a namespace with this name. */
const HOST_NAME = 'worker'
const dir = getFrozenDir(VERSION)
const { only } = parseArgs({ options: { only: { type: 'string' } } }).values

function fail(message: string): never {
  process.stderr.write(`${message}\n`)
  process.exit(1)
}

/** Replaces the frozen repositories only after the new ones are complete. */
async function freezeRepositories(): Promise<void> {
  await ensureForFastTests({ progress: (line) => process.stderr.write(`${line}\n`) })
  const { writeRepositories } = await import('./write-repositories.ts')
  const cleanup = createCleanup()
  try {
    const [home, staged] = [await createAccessibleTempDir('frozen-'), await createAccessibleTempDir('frozen-')]
    for (const folder of [home, staged]) cleanup.add(() => rm(folder, { recursive: true, force: true }))
    if (only !== 'pieces') await writeRepositories(staged, home, cleanup)
    if (only !== 'repositories') await (await import('./write-pieces.ts')).writePieces(join(staged, 'pieces'))
    for (const name of await readdir(staged)) await replace(name, join(staged, name))
  } finally {
    await cleanup.end()
  }
}

async function replace(name: string, source: string): Promise<void> {
  await rm(join(dir, name), { recursive: true, force: true })
  await cp(source, join(dir, name), { recursive: true })
}

if (only !== undefined && !['repositories', 'pieces', 'histories'].includes(only))
  fail('--only takes repositories, pieces or histories')
if (await isTagged(VERSION, process.cwd()))
  fail(
    `Version ${VERSION} has a tag, so its frozen files must never change. Fix the code that cannot read them, or set a new version first.`,
  )
if (only !== 'histories' && hostname() !== HOST_NAME) {
  const script = `echo ${HOST_NAME} > /proc/sys/kernel/hostname && exec "$@"`
  process.exit(
    spawnSync('unshare', ['--uts', 'sh', '-c', script, 'sh', ...process.argv], { stdio: 'inherit' }).status ?? 1,
  )
}

await mkdir(dir, { recursive: true })
if (only !== 'histories') await freezeRepositories()
if ((only ?? 'histories') === 'histories') await replace('histories', join(import.meta.dirname, '../replay/histories'))
await writeFile(join(dir, CHECKSUM_FILE), listChecksums(dir))
process.stdout.write(`wrote the frozen files of version ${VERSION}. Check them: npm run test:slow -- frozen\n`)
