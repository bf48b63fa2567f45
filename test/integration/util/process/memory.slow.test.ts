/** Runs a program in a control group with a memory limit. Needs root and cgroup v1. */
import { mkdir, readFile, rmdir, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { expect, it, onTestFinished } from 'vitest'
import { run } from '../../../../src/util/process/run.ts'

const ownGroup = /^\d+:memory:(.*)$/m.exec(await readFile('/proc/self/cgroup', 'utf8'))?.[1]
const LIMIT = 400 * 1024 * 1024
const SRC = join(import.meta.dirname, '../../../../src')

const PROGRAM = `
  import { spawnSync } from 'node:child_process'
  import { createSilentContext } from '${SRC}/core/progress.ts'
  import { openSource } from '${SRC}/drivers/source.ts'
  import { readAvailableMemory, requireMemory } from '${SRC}/util/process/memory.ts'
  const verify = async () => [{ ok: spawnSync('dd', ['if=/dev/zero', 'of=/dev/null', 'bs=${LIMIT}', 'count=1']).status === 0 }]
  const toCode = (error) => error.code
  console.log(JSON.stringify({
    available: await readAvailableMemory(),
    refusal: await requireMemory(${LIMIT}, 'load').catch(toCode),
    verification: await openSource({ verify }, { config: {} }).verify(createSilentContext(), {}, {}, {}).catch(toCode),
  }))`

it.skipIf(ownGroup === undefined || process.getuid?.() !== 0)(
  "respects a container's limit, and does not blame a backup for a killed server",
  async () => {
    const group = `/sys/fs/cgroup/memory${ownGroup}/holdfast-test-${process.pid}`
    await mkdir(group)
    onTestFinished(() => rmdir(group))
    await writeFile(join(group, 'memory.limit_in_bytes'), String(LIMIT))
    await writeFile(join(group, 'memory.swappiness'), '0')

    const args = ['-c', 'echo $$ >"$0/cgroup.procs" && exec "$@"', group, process.execPath, '-e', PROGRAM]
    const { available, ...codes } = JSON.parse((await run({ program: 'sh', args })).stdout)
    expect(available).toBeGreaterThan(0)
    expect(available).toBeLessThan(LIMIT)
    expect(codes).toEqual({ refusal: 'MEMORY_SHORT', verification: 'MEMORY_SHORT' })
  },
)
