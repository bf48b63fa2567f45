/** Tests each check with which a fence verifies that the old primary is gone, by leaving one sign of life at a time. */
import { spawn } from 'node:child_process'
import { once } from 'node:events'
import { renameSync } from 'node:fs'
import { createServer } from 'node:net'
import { afterEach, beforeEach, expect, it } from 'vitest'
import { createPair, type Pair } from '../../scripts/toolbox/pair.ts'
import { blockedControlFile, controlFile } from '../../src/failover/control-data.ts'
import { type FenceOptions, fenceSite } from '../../src/failover/fence/fence-site.ts'
import { readPidFile, removeSharedMemory } from '../../src/failover/fence/stop-server.ts'
import type { Site } from '../../src/failover/site.ts'
import { QUIET, siteOf } from '../support/sites.ts'

let pair: Pair
let east: Site
let cleanups: (() => unknown)[]

beforeEach(async () => {
  cleanups = []
  pair = await createPair({ restartSeconds: 3600, settings: QUIET })
  east = siteOf(pair, pair.primary)
})
afterEach(async () => {
  for (const cleanUp of cleanups) await cleanUp()
  await pair?.destroy()
})

/** Fences east, runs `interfere` at the start of the step `at`, and expects the fence to fail for `reason`. */
async function expectUnverified(
  reason: string,
  at = '',
  interfere = () => {},
  mode: FenceOptions['mode'] = 'unplanned',
): Promise<void> {
  const onStep = (name: string) => void (name === at && interfere())
  const fenced = fenceSite(east, { epoch: 1, mode, timeoutMs: 120_000, onStep })
  await expect(fenced).rejects.toMatchObject({ code: 'FENCE_UNVERIFIED', message: expect.stringContaining(reason) })
}

function start(program: string, args: string[], cwd?: string) {
  const child = spawn(program, args, { cwd, stdio: ['pipe', 'pipe', 'inherit'] })
  const exited = once(child, 'exit')
  cleanups.push(() => child.kill('SIGKILL') && exited)
  return child
}
const startInDataDir = () => void start('cat', [], east.dataDir)

function setStartCommand(command: string[]): void {
  east = { ...east, supervisor: { ...east.supervisor, start: command } }
}

it('fails if a process uses the data directory after the stop', () =>
  expectUnverified(`use ${east.dataDir}`, 'verify', startInDataDir))

it('fails if a process is still attached to the shared memory of a killed server', async () => {
  const script =
    'import ctypes, sys; ctypes.CDLL(None).shmat(int(sys.argv[1]), None, 0); print(flush=True); sys.stdin.read()'
  const { pid, segment } = (await readPidFile(east)) ?? {}
  if (!pid || !segment) throw new Error('the server has no PID file')
  await once(start('python3', ['-c', script, String(segment.id)]).stdout, 'data')
  cleanups.push(() => removeSharedMemory(segment))
  process.kill(pid, 'SIGKILL')
  await expectUnverified('use its shared memory')
})

it('fails if the port still accepts connections', () =>
  expectUnverified('instead of refusing', 'verify', () => {
    const server = createServer((socket) => socket.destroy()).listen(east.port, east.address)
    cleanups.push(() => server.close())
  }))

it('fails in a planned switch if a process starts between the stop and the block', () =>
  expectUnverified('were started after the stop', 'block start', startInDataDir, 'planned'))

it("fails if the supervisor's start command still succeeds", () => {
  setStartCommand(['true'])
  return expectUnverified('its supervisor can still start it')
})

it('fails if the control file comes back during the test start', () => {
  setStartCommand(['false'])
  return expectUnverified('its control file was restored', 'test start', () =>
    renameSync(blockedControlFile(east), controlFile(east)),
  )
})
