/** Tests the output and exit codes of commands that start, follow or cancel runs. */
import { mkdtemp, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, beforeAll, expect, test } from 'vitest'
import { viewQuery } from '../../src/contract/updates-and-signals.ts'
import { EXIT } from '../../src/core/errors.ts'
import { toWarnings } from '../../src/core/warnings.ts'
import { holdfast as program } from '../support/cli-streams.ts'
import { failoverGroupFakes } from '../support/workflows/pair.ts'
import { createGate, POINT, nonRetryableFailure, sourceFakes } from '../support/workflows/source.ts'
import { openStage, type Stage } from '../support/workflows/stage.ts'

let stage: Stage
let dir: string
let configFile: string

beforeAll(async () => {
  stage = await openStage()
  dir = await mkdtemp(join(tmpdir(), 'holdfast-cli-'))
  configFile = join(dir, 'holdfast.yaml')
  await writeFile(
    configFile,
    `temporal: ${JSON.stringify(stage.temporal)}
repositories: { main: { type: folder, path: ${dir} } }
encryption: { recipients: [age1qyqszqgpqyqszqgpqyqszqgpqyqszqgpqyqszqgpqyqszqgpqyqs3290gq] }
signing: { keyId: ops, publicKeys: { ops: 11qYAYKxCrfVS/7TyWQHOg7hcvPapiMlrwIaaPcHURo= } }
sources:
  orders: &dump { driver: postgres-logical, connection: "host=127.0.0.1", repository: main }
  users: *dump
  plans: *dump
`,
  )
})
afterAll(async () => {
  await stage?.close()
  await rm(dir, { recursive: true, force: true })
})

const holdfast = (...args: string[]) => program('--config', configFile, ...args)
const start = (type: string, workflowId: string, input: object) =>
  stage.client.workflow.start(type, { taskQueue: 'holdfast', workflowId, args: [input] })

test('follow prints the recovery point, and exits with 3 and the warning if the backup is degraded', async () => {
  await stage.play(sourceFakes(), async () => {
    await start('backup', 'well', { source: 'orders' })
    expect(await holdfast('run', 'follow', 'well')).toMatchObject({
      code: EXIT.ok,
      stdout: `well has finished\nrecovery point ${POINT}\n`,
    })
  })
  const planRetention = async () => {
    throw new Error('the rules contradict each other')
  }
  await stage.play(sourceFakes({ planRetention }), async () => {
    await start('backup', 'lacking', { source: 'orders' })
    const { code, stdout } = await holdfast('run', 'follow', 'lacking')
    expect(code).toBe(EXIT.degraded)
    expect(stdout).toMatch(
      /^lacking has finished, but something needs attention\nrecovery point .*\nwarning: retention: .*contradict/,
    )
  })
})

test('cancel stops a running backup, rejects a finished run, and suggests abort for a failover', async () => {
  const gate = createGate()
  await stage.play(sourceFakes({ dump: gate.wait(async () => ({})) }), async () => {
    const run = await start('backup', 'under-way', { source: 'orders' })
    await gate.reached()
    expect(await holdfast('run', 'cancel', 'under-way')).toMatchObject({
      code: EXIT.ok,
      stdout: expect.stringContaining('under-way is stopping'),
    })
    await run.result().catch(() => {})
    expect(await holdfast('run', 'cancel', 'under-way')).toMatchObject({
      code: EXIT.notFound,
      stderr: expect.stringMatching(/under-way: it has already ended/),
    })
  })
  await stage.play(failoverGroupFakes({ approvals: { count: 1, withinMs: 60_000 } }), async () => {
    const run = await start('failover', 'failover/shop', {
      group: 'shop',
      mode: 'planned',
      reason: 'drill',
      requestedBy: 'ana',
    })
    const refused = await holdfast('run', 'cancel', 'failover/shop')
    expect(refused).toMatchObject({
      code: EXIT.usage,
      stderr: expect.stringContaining('holdfast run cancel failover/shop --reason'),
    })
    await expect.poll(async () => (await run.query(viewQuery)).decision?.kind, { timeout: 60_000 }).toBe('approval')
    expect(await holdfast('run', 'cancel', 'failover/shop', '--reason', 'false alarm', '--by', 'bo')).toMatchObject({
      code: EXIT.ok,
    })
    await expect(run.result()).rejects.toMatchObject({
      cause: { type: 'ABORTED', message: expect.stringContaining('false alarm') },
    })
  })
})

test('cancel records the actor and the reason in the history of a run that needs no reason', async () => {
  await stage.play(sourceFakes(), async () => {
    const run = await start('dropKeptDatabase', 'unwanted', { source: 'orders', database: 'old', requestedBy: 'ana' })
    expect(await holdfast('run', 'cancel', 'unwanted', '--reason', 'typo', '--by', 'bo')).toMatchObject({
      code: EXIT.ok,
    })
    await expect(run.result()).rejects.toThrow()
    const requests = (await run.fetchHistory()).events?.flatMap(
      (event) => event.workflowExecutionCancelRequestedEventAttributes ?? [],
    )
    expect(requests).toMatchObject([{ identity: 'bo', cause: 'typo' }])
  })
})

test('a kept database is dropped only with the fingerprint that its preview prints', async () => {
  const drop = (...args: string[]) => holdfast('instance', 'discard', 'orders', 'old', '--kept-database', ...args)
  await stage.play(sourceFakes(), async () => {
    const { workflowId, preview } = JSON.parse((await drop('--json')).stdout)
    await stage.client.workflow.getHandle(workflowId).terminate()
    expect(await drop('--confirm', 'old')).toMatchObject({ code: EXIT.refused })
    expect(await drop('--confirm', preview.fingerprint)).toMatchObject({ code: EXIT.ok })
  })
})

test('accept gap records the person who confirmed the clock', async () => {
  const accepted: unknown[] = []
  const planRetention = async () => ({ source: 'orders', keep: [], delete: [], locked: [], held: [] })
  await stage.play(
    sourceFakes({ planRetention, acceptGap: async (input: unknown) => void accepted.push(input) }),
    async () => {
      expect(await holdfast('accept', 'gap', 'orders', '--by', 'bo')).toMatchObject({ code: EXIT.ok })
    },
  )
  expect(accepted).toEqual([{ source: 'orders', actor: 'bo' }])
})

test('prune and follow exit with 3 if a source has an unresolved failed verification', async () => {
  const planRetention = async ({ source }: { source: string }) => ({
    source,
    keep: [],
    delete: [],
    locked: [],
    held: [],
    failed: [POINT],
  })
  await stage.play(sourceFakes({ planRetention, listSources: async () => ['orders'] }), async () => {
    await holdfast('apply')
    const { code, stdout } = await holdfast('prune')
    expect(code).toBe(EXIT.degraded)
    expect(stdout).toContain(`FAILED ${POINT}`)
    await start('retention', 'watched', {})
    expect(await holdfast('run', 'follow', 'watched')).toMatchObject({
      code: EXIT.degraded,
      stdout: expect.stringContaining('something needs attention'),
    })
  })
})

test('restore warns about a skipped newer recovery point', async () => {
  const resolvePoint = async ({ usable }: { usable?: boolean }) => ({
    id: POINT,
    warnings: usable ? toWarnings('point-choice', 'a newer one was passed over') : [],
  })
  await stage.play(sourceFakes({ resolvePoint }), async () => {
    const { code, stdout } = await holdfast('restore', 'orders')
    expect([code, stdout]).toEqual([EXIT.degraded, expect.stringContaining('warning: a newer one was passed over')])
  })
})

test('rotate-keys prints counts and recipients, and check-keys prints which recovery points can be decrypted', async () => {
  const rotateKeys = async ({ source, dryRun }: { source: string; dryRun: boolean }) => ({
    source,
    recipients: ['age1new', 'age1safe'],
    points: 3,
    rotated: dryRun ? 2 : 1,
    ids: [POINT],
    formerRecipients: { age1old: 3 },
    problems: [],
  })
  await stage.play(sourceFakes({ rotateKeys }), async () => {
    expect(await holdfast('keys', 'rotate', 'orders', '--dry-run')).toMatchObject({
      code: EXIT.ok,
      stdout: `orders: 2 of 3 recovery points would be made readable for age1new, age1safe
  age1old is no longer a recipient, but can still read 3 of them until they are deleted
`,
    })
    const { stdout } = await holdfast('keys', 'rotate')
    expect(stdout).toMatch(/^orders: 1 of 3 recovery points made readable.*\n.*age1old.*\nusers: 1 of 3/)
    expect(await holdfast('keys', 'check', 'orders')).toMatchObject({
      code: EXIT.ok,
      stdout: `orders: ${POINT} can be decrypted (database, read completely)\n`,
    })
  })
  const checkKeys = async ({ source }: { source: string }) => {
    if (source === 'orders') throw nonRetryableFailure('KEY_WRONG', 'the age identity does not open its oldest point')
    return source === 'users'
      ? { source }
      : { source, archived: 2, replicas: [{ repository: 'dr', point: POINT, part: 'a', extent: 'whole' }] }
  }
  await stage.play(sourceFakes({ checkKeys }), async () => {
    expect(await holdfast('keys', 'check')).toMatchObject({
      code: EXIT.refused,
      stderr: expect.stringMatching(/^KEY_WRONG: .*oldest point/m),
    })
    expect(await holdfast('keys', 'check', 'users')).toMatchObject({
      code: EXIT.ok,
      stdout: 'users: no encrypted data to check\n',
    })
    expect((await holdfast('keys', 'check', 'plans')).stdout).toBe(
      `plans: no readable encrypted data to check; 2 recovery points in an archive storage class were not checked
plans in dr: ${POINT} can be decrypted (a, read completely)
`,
    )
  })
})

test.each([
  ['backup', 'orders'],
  ['verify', 'orders'],
  ['restore', 'orders', '--table', 'public.t', '--time', '2026-01-15T12:00:00Z'],
])('%s stores the requester and the reason in its audit record', async (...args) => {
  const reports: object[] = []
  await stage.play(
    sourceFakes({ writeAuditRecord: async ({ report }: { report: object }) => void reports.push(report) }),
    async () => {
      await holdfast(...args, '--reason', 'INC-42', '--by', 'bo')
      expect(reports).toContainEqual(expect.objectContaining({ requestedBy: 'bo', reason: 'INC-42' }))
    },
  )
})
