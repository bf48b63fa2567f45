/**
 * Tests which recovery points `verify --unverified` skips and when it stops. test/workflows/backup-cases.slow.test.ts
 * covers the verifications themselves.
 */
import { mkdtemp, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, beforeAll, expect, it } from 'vitest'
import type { CatalogProblem } from '../../../../src/repository/catalog/signed-records.ts'
import type { CommandContext } from '../../../../src/cli/context.ts'
import { createOutput } from '../../../../src/cli/output.ts'
import { verifyUnverifiedPoints } from '../../../../src/cli/commands/backup-verify-migrate.ts'
import { EXIT, HoldfastError } from '../../../../src/core/errors.ts'
import { point } from '../../../support/retention.ts'
import { catchStreams } from '../../../support/cli-streams.ts'

let dir: string
beforeAll(async () => {
  dir = await mkdtemp(join(tmpdir(), 'holdfast-unverified-'))
  await writeFile(
    join(dir, 'holdfast.yaml'),
    `repositories: { hot: { type: folder, path: repository } }
encryption: { recipients: [age1abc] }
signing: { keyId: k, publicKeys: { k: QQ== } }
sources: { orders: { driver: files, root: /etc, repository: hot } }
`,
  )
})
afterAll(() => rm(dir, { recursive: true, force: true }))

const cold = point(40, { storageClasses: ['GLACIER'] })
const onCold = point(20, { parents: [cold.id] })
const warm = point(1)

async function run({ problems = [] as CatalogProblem[], retrieve = false, fails = [] as string[] } = {}) {
  const streams = catchStreams()
  const asked: string[] = []
  const catalog = async () => ({ scan: async () => ({ points: [cold, onCold, warm], problems }) })
  const context = {
    options: { config: join(dir, 'holdfast.yaml'), json: false },
    output: createOutput(false, streams),
    wiring: { openServices: () => ({ catalog, close: async () => {} }) },
  } as unknown as CommandContext
  const ended = verifyUnverifiedPoints(context, { source: 'orders', depth: 'full', retrieve }, async (id) => {
    asked.push(id)
    if (fails.includes(id)) throw new HoldfastError('TEMPORAL_UNREACHABLE', 'nobody answers')
    return { id, depth: 'full', passed: 1, checks: 1 }
  })
  return { asked, exit: await ended.catch((error: HoldfastError) => error.code), stdout: streams.stdout }
}

it('skips and reports archived recovery points and their dependents, unless retrieval is requested', async () => {
  const { asked, exit, stdout } = await run()
  expect([asked, exit]).toEqual([[warm.id], EXIT.degraded])
  for (const { id } of [cold, onCold]) expect(stdout).toContain(`Skipped ${id}: it is in an archive storage class`)
  expect(await run({ retrieve: true })).toMatchObject({ asked: [warm.id, onCold.id, cold.id], exit: EXIT.ok })
})

it('reports an untrusted record and exits as degraded', async () => {
  const problem = { key: 'holdfast/v1/orders/x/manifest.json', code: 'SIGNATURE_INVALID', message: 'planted' } as const
  expect(await run({ retrieve: true, problems: [problem] })).toMatchObject({
    exit: EXIT.degraded,
    stdout: expect.stringContaining('NOT TRUSTED holdfast/v1/orders/x/manifest.json: SIGNATURE_INVALID: planted'),
  })
})

it('stops after the first recovery point if Temporal is unreachable', async () => {
  expect(await run({ retrieve: true, fails: [warm.id] })).toMatchObject({
    asked: [warm.id],
    exit: 'TEMPORAL_UNREACHABLE',
  })
})
