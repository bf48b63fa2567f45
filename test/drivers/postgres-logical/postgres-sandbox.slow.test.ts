/** Code in a backed-up database runs as a superuser of the scratch server, and must reach nothing else. */
import { chown, rm, writeFile } from 'node:fs/promises'
import { userInfo } from 'node:os'
import { join } from 'node:path'
import { expect, it, onTestFinished } from 'vitest'
import { createAccessibleTempDir } from '../../../scripts/toolbox/postgres.ts'
import { lookUpOsUser } from '../../../src/util/process/launch.ts'
import { run } from '../../../src/util/process/run.ts'
import { verifyUntrustedDatabase } from '../../support/untrusted-database.ts'
import { probeLandlock } from '../../../src/util/process/landlock.ts'

const IS_ROOT = process.getuid?.() === 0
const PROGRAM = join(import.meta.dirname, '../../support/untrusted-database.ts')
const ORDINARY_USER = 'daemon'
const canRunProgram = { program: 'test', args: ['-r', PROGRAM, '-a', '-x', process.execPath], user: ORDINARY_USER }
const canSwitchUser = IS_ROOT && (await run(canRunProgram, { accept: [0, 1] })).exitCode === 0
const hasLandlock = (await probeLandlock(['/usr', '/bin', '/lib', '/lib64'])) !== undefined

const isolatedAs = (user: string) => ({ printed: [user], hasMarker: false, failed: [] })

it.each(['logical', 'physical'] as const)(
  "the owner's code in a %s backup reaches no key, live server or network",
  async (kind) => {
    expect(await verifyUntrustedDatabase(kind)).toEqual(isolatedAs(IS_ROOT ? 'holdfast-scratch' : userInfo().username))
  },
)

/** Returns a PATH on which the programs fail, as bubblewrap and Landlock's launcher do if the kernel refuses them. */
async function breakPrograms(...names: string[]): Promise<string> {
  const bin = await createAccessibleTempDir('hf-no-sandbox-')
  onTestFinished(() => rm(bin, { recursive: true }))
  for (const name of names) await writeFile(join(bin, name), '#!/bin/sh\nexit 1', { mode: 0o755 })
  return `${bin}:${process.env['PATH']}`
}

it.skipIf(!canSwitchUser).each(hasLandlock ? ['bubblewrap', 'Landlock'] : ['bubblewrap'])(
  "the owner's code reaches nothing of a worker that is not root, with %s",
  async (sandbox) => {
    const home = await createAccessibleTempDir('hf-ordinary-')
    onTestFinished(() => rm(home, { recursive: true, force: true }))
    await chown(home, lookUpOsUser(ORDINARY_USER).uid, -1)
    const PATH = sandbox === 'Landlock' ? await breakPrograms('bwrap') : process.env['PATH']
    const env = { PATH, HOME: home, TMPDIR: home, HOLDFAST_CACHE: undefined, HOLDFAST_PG_TEMPLATES: undefined }
    const { stdout } = await run({ program: process.execPath, args: [PROGRAM], user: ORDINARY_USER, env })
    expect(JSON.parse(stdout)).toEqual([isolatedAs(ORDINARY_USER), isolatedAs(ORDINARY_USER)])
  },
)

it.skipIf(!IS_ROOT || !hasLandlock)("the owner's code reaches nothing of a root worker with Landlock", async () => {
  const { stdout } = await run({
    program: process.execPath,
    args: [PROGRAM],
    env: { PATH: await breakPrograms('bwrap') },
  })
  const isolated = isolatedAs(expect.stringMatching(/^[1-9]\d*$/))
  expect(JSON.parse(stdout)).toEqual([isolated, isolated])
})

it('without a sandbox, verifications still pass', async () => {
  const env = { PATH: await breakPrograms('bwrap', 'perl') }
  const { stdout } = await run({ program: process.execPath, args: [PROGRAM], env })
  const exposed = { hasMarker: true, failed: [], printed: expect.arrayContaining(['live-data', 'network']) }
  expect(JSON.parse(stdout)).toMatchObject([exposed, exposed])
})
