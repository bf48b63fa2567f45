/** Code in a backed-up database runs as a superuser of the scratch server, and must reach nothing else. */
import { chown, rm, writeFile } from 'node:fs/promises'
import { userInfo } from 'node:os'
import { join } from 'node:path'
import { expect, it, onTestFinished } from 'vitest'
import { createAccessibleTempDir } from '../../../scripts/toolbox/postgres.ts'
import { lookUpOsUser } from '../../../src/util/process/launch.ts'
import { run } from '../../../src/util/process/run.ts'
import { verifyUntrustedDatabase } from '../../support/untrusted-database.ts'

const IS_ROOT = process.getuid?.() === 0
const PROGRAM = join(import.meta.dirname, '../../support/untrusted-database.ts')
const ORDINARY_USER = 'daemon'
const canRunProgram = { program: 'test', args: ['-r', PROGRAM, '-a', '-x', process.execPath], user: ORDINARY_USER }
const canSwitchUser = IS_ROOT && (await run(canRunProgram, { accept: [0, 1] })).exitCode === 0

const isolatedAs = (user: string) => ({ printed: [user], hasMarker: false, failed: [] })

it.each(['logical', 'physical'] as const)(
  "the owner's code in a %s backup reaches no key, live server or network",
  async (kind) => {
    expect(await verifyUntrustedDatabase(kind)).toEqual(isolatedAs(IS_ROOT ? 'holdfast-scratch' : userInfo().username))
  },
)

it.skipIf(!canSwitchUser)("the owner's code reaches nothing of a worker that is not root", async () => {
  const home = await createAccessibleTempDir('hf-ordinary-')
  onTestFinished(() => rm(home, { recursive: true, force: true }))
  await chown(home, lookUpOsUser(ORDINARY_USER).uid, -1)
  const env = { HOME: home, TMPDIR: home, HOLDFAST_CACHE: undefined, HOLDFAST_PG_TEMPLATES: undefined }
  const { stdout } = await run({ program: process.execPath, args: [PROGRAM], user: ORDINARY_USER, env })
  expect(JSON.parse(stdout)).toEqual([isolatedAs(ORDINARY_USER), isolatedAs(ORDINARY_USER)])
})

it('without a sandbox, verifications still pass', async () => {
  const bin = await createAccessibleTempDir('hf-no-sandbox-')
  onTestFinished(() => rm(bin, { recursive: true }))
  // Stands in for bubblewrap on a kernel that forbids namespaces.
  await writeFile(join(bin, 'bwrap'), '#!/bin/sh\nexit 1', { mode: 0o755 })
  const { stdout } = await run({
    program: process.execPath,
    args: [PROGRAM],
    env: { PATH: `${bin}:${process.env['PATH']}` },
  })
  const exposed = { hasMarker: true, failed: [] }
  expect(JSON.parse(stdout)).toMatchObject([exposed, exposed])
})
