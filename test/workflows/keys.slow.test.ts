/**
 * Tests backups without a private key, key rotation and key checks, with real activities and a real folder repository.
 */
import { cp, mkdir, mkdtemp, readFile, rm, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, afterEach, beforeAll, beforeEach, expect, test } from 'vitest'
import { createBackupActivities } from '../../activities/backup/backup.ts'
import { toFailure } from '../../activities/runtime/error-interceptor.ts'
import { createKeyActivities } from '../../activities/keys/check-and-rotate.ts'
import { createVerifyActivities } from '../../activities/verify/verify.ts'
import type { Services } from '../../activities/runtime/services.ts'
import { rotationsPrefix } from '../../src/repository/catalog/layout.ts'
import { findLastKeyCheck } from '../../src/monitoring/status/key-check.ts'
import { createProgram } from '../../src/cli/program.ts'
import { parseConfig } from '../../src/config/load.ts'
import { SEARCH_ATTRIBUTES } from '../../src/contract/search-attributes.ts'
import { until } from '../../src/util/concurrency/wait.ts'
import { openServices, type WiredServices } from '../../workers/services.ts'
import { type Identity, makeIdentity } from '../support/age.ts'
import { catalogOn, keysIn, SIGNING, stranger } from '../support/catalog.ts'
import { catchStreams } from '../support/cli-streams.ts'
import { awaitFailureDetails, sourceFakes } from '../support/workflows/source.ts'
import { openStage, type Stage } from '../support/workflows/stage.ts'
import { initFolderRepository } from '../../scripts/toolbox/repositories.ts'

let stage: Stage
let keys: string
let dir: string
let hot: object
let old: Identity
let next: Identity
let safe: Identity
let newSafe: Identity
beforeAll(async () => {
  stage = await openStage()
  keys = await mkdtemp(join(tmpdir(), 'holdfast-keys-'))
  const named = (name: string) => makeIdentity(keys, name)
  ;[old, next, safe, newSafe] = [await named('old'), await named('next'), await named('safe'), await named('new-safe')]
  await writeFile(join(keys, 'signing.pem'), SIGNING.privateKeyPem)
})
afterAll(async () => {
  await stage?.close()
  await rm(keys, { recursive: true, force: true })
})

const opened: Omit<WiredServices, 'client'>[] = []
/** The recovery point of the source `settings`. Each test starts with a fresh copy of its repository. */
let id: string
beforeAll(async () => {
  dir = await mkdtemp(join(tmpdir(), 'holdfast-rotation-'))
  for (const folder of ['settings', 'plans']) await mkdir(join(dir, folder))
  hot = await initFolderRepository(join(dir, 'repository'))
  await writeFile(join(dir, 'settings', 'a.conf'), 'a = 1\n')
  await writeFile(join(dir, 'plans', 'b.md'), 'first this, then that\n')
  id = await withWorkers(backUp)
  await cp(join(dir, 'repository'), join(dir, 'pristine'), { recursive: true })
})
beforeEach(async () => {
  await rm(join(dir, 'repository'), { recursive: true })
  await cp(join(dir, 'pristine'), join(dir, 'repository'), { recursive: true })
})
afterEach(async () => {
  for (const services of opened.splice(0)) await services.close()
})
afterAll(() => rm(dir, { recursive: true, force: true }))

interface Keys {
  recipients: Identity[]
  breakGlass?: Identity
  identityFile?: string
}

function configOf({ recipients, breakGlass, identityFile }: Keys) {
  const named = {
    recipients: recipients.map(({ recipient }) => recipient),
    ...(breakGlass && { breakGlass: breakGlass.recipient }),
    ...(identityFile && { identityFile }),
  }
  const source = (root: string) => ({ driver: 'files', root: join(dir, root), repository: 'hot' })
  return {
    repositories: { hot },
    encryption: named,
    signing: {
      keyId: SIGNING.keyId,
      privateKeyFile: join(keys, 'signing.pem'),
      publicKeys: { [SIGNING.keyId]: SIGNING.publicKey },
    },
    sources: { plans: source('plans'), settings: source('settings') },
  }
}

/** Creates the services and activities of a worker that has only these keys. */
function workerWith(known: Keys) {
  const services = openServices(parseConfig(JSON.stringify(configOf(known)), 'holdfast.yaml'))
  opened.push(services)
  const wired: Services = { ...services, client: stage.client }
  const real = { ...createBackupActivities(wired), ...createVerifyActivities(wired), ...createKeyActivities(wired) }
  return { services, activities: sourceFakes({ ...real, listSources: async () => ['plans', 'settings'] }) }
}
type Worker = ReturnType<typeof workerWith>

/** The worker whose activities currently serve the task queues. Swapping it is faster than restarting a process. */
let serving: Worker
function withWorkers<T>(act: () => Promise<T>): Promise<T> {
  const names = Object.keys(workerWith({ recipients: [old] }).activities)
  const serve = (name: string) => async (input: unknown) => {
    try {
      return await serving.activities[name]?.(input)
    } catch (error) {
      throw toFailure(error)
    }
  }
  return stage.play(Object.fromEntries(names.map((name) => [name, serve(name)])), act)
}
const testWithWorkers = (promise: string, act: () => Promise<void>) => test(promise, () => withWorkers(act))

let count = 0
async function start(worker: Worker, type: string, input: object) {
  serving = worker
  return stage.client.workflow.start(type, { taskQueue: 'holdfast', workflowId: `${type}-${++count}`, args: [input] })
}
const runWorkflow = async (worker: Worker, type: string, input: object = {}) =>
  (await start(worker, type, input)).result()
async function runUntilFailure(worker: Worker, type: string, input: object = {}) {
  const run = await start(worker, type, input)
  const end = await awaitFailureDetails(run.result())
  return { ...end, outcome: (await run.describe()).typedSearchAttributes.get(SEARCH_ATTRIBUTES.outcome) }
}

/** Backs up both sources on a worker without an age identity. Returns the recovery point ID of `settings`. */
async function backUp(): Promise<string> {
  const blind = workerWith({ recipients: [old], breakGlass: safe })
  const taken = []
  for (const source of ['plans', 'settings']) taken.push(await runWorkflow(blind, 'backup', { source }))
  expect(taken).toMatchObject([{ outcome: 'success', warnings: [] }, { outcome: 'success' }])
  return (taken[1] as { id: string }).id
}

/** Returns whether a verification at depth `read` succeeds with only this identity. */
async function canDecrypt(identity: Identity, source = 'settings'): Promise<boolean> {
  const alone = workerWith({ recipients: [old], identityFile: identity.file })
  const run = await start(alone, 'verifyRestore', { source, depth: 'read' })
  return run.result().then(
    () => true,
    async () => {
      expect(await awaitFailureDetails(run.result())).toMatchObject({ code: 'KEY_WRONG' })
      return false
    },
  )
}

testWithWorkers('a worker without an identity takes backups that the break-glass key alone can decrypt', async () => {
  const blind = workerWith({ recipients: [old], breakGlass: safe })
  expect(await runUntilFailure(blind, 'verifyRestore', { source: 'settings', depth: 'read' })).toMatchObject({
    code: 'KEY_MISSING',
  })
  const catalog = await blind.services.catalog('hot')
  const { manifest } = await catalog.readManifest('settings', id)
  expect(manifest.encryption.recipients).toEqual([old.recipient, safe.recipient])
  expect(await catalog.findCommonRecipients(manifest)).toEqual([old.recipient, safe.recipient])
  expect(await canDecrypt(safe)).toBe(true)
  expect(await canDecrypt(next)).toBe(false)
})

testWithWorkers('a manifest names the recipients of the worker that encrypted the data', async () => {
  const [data, control] = [workerWith({ recipients: [old] }), workerWith({ recipients: [next] })]
  const activities = { ...control.activities, dump: async (input: unknown) => data.activities['dump']?.(input) }
  const taken = (await runWorkflow({ ...control, activities }, 'backup', { source: 'plans' })) as { id: string }
  const { manifest } = await (await data.services.catalog('hot')).readManifest('plans', taken.id)
  expect(manifest.encryption.recipients).toEqual([old.recipient])
})

testWithWorkers('rotation lets the new recipients and break-glass key decrypt, without rewriting data', async () => {
  const worker = workerWith({ recipients: [next], breakGlass: newSafe, identityFile: old.file })
  const store = await worker.services.store('hot')
  const data = async () => (await keysIn(store)).filter((key) => key.includes('/data/'))
  const before = await data()

  const wanted = [next.recipient, newSafe.recipient]
  const former = { [old.recipient]: 1, [safe.recipient]: 1 }
  const would = await runWorkflow(worker, 'rotateKeys', { source: 'settings', dryRun: true })
  expect(would).toMatchObject({
    outcome: 'success',
    sources: [{ source: 'settings', points: 1, rotated: 1, ids: [id], formerRecipients: former }],
  })
  expect(await keysIn(store, rotationsPrefix('settings', id))).toEqual([])

  expect(await runWorkflow(worker, 'rotateKeys')).toMatchObject({
    outcome: 'success',
    sources: [
      { source: 'plans', rotated: 1 },
      { source: 'settings', recipients: wanted, rotated: 1, formerRecipients: former, problems: [] },
    ],
  })
  expect(await canDecrypt(next)).toBe(true)
  expect(await canDecrypt(newSafe)).toBe(true)
  expect(await canDecrypt(next, 'plans')).toBe(true)
  expect(await data()).toEqual(before)

  // Rotation is idempotent: a repeated run wraps no key again.
  expect(await runWorkflow(worker, 'rotateKeys', { source: 'settings' })).toMatchObject({
    sources: [{ points: 1, rotated: 0, ids: [] }],
  })
  expect(await keysIn(store, rotationsPrefix('settings', id))).toHaveLength(1)
})

testWithWorkers('a second rotation needs only the key of the previous rotation', async () => {
  await runWorkflow(workerWith({ recipients: [next], identityFile: old.file }), 'rotateKeys')
  expect(await canDecrypt(newSafe)).toBe(false)
  expect(await runWorkflow(workerWith({ recipients: [newSafe], identityFile: next.file }), 'rotateKeys')).toMatchObject(
    {
      sources: [{ rotated: 1 }, { rotated: 1 }],
    },
  )
  expect(await canDecrypt(newSafe)).toBe(true)
})

testWithWorkers('rotation with a wrong or missing identity fails and grants no access', async () => {
  expect(
    await runUntilFailure(workerWith({ recipients: [next], identityFile: next.file }), 'rotateKeys'),
  ).toMatchObject({
    code: 'KEY_WRONG',
    outcome: 'failed',
    message: expect.stringMatching(
      new RegExp(`plans: Cannot rotate the keys of 1 recovery point,.*settings: Cannot rotate .*${id}.*Cannot decrypt`),
    ),
  })
  expect(await runUntilFailure(workerWith({ recipients: [next] }), 'rotateKeys', { source: 'settings' })).toMatchObject(
    {
      code: 'KEY_MISSING',
      next: expect.stringContaining('identityFile'),
    },
  )
  expect(await canDecrypt(next)).toBe(false)
})

testWithWorkers('rotation fails and names a key record with an untrusted signature', async () => {
  const worker = workerWith({ recipients: [next], identityFile: old.file })
  const at = '2026-01-02T03:04:05.678Z'
  const note = { format: 'holdfast/v1', type: 'keys', source: 'settings', id, at, workflowId: 'w', runId: 'r' } as const
  const planted = await catalogOn(await worker.services.store('hot'), stranger).addKeyRotation({
    ...note,
    headers: [],
    recipients: [next.recipient],
  })
  expect(await runUntilFailure(worker, 'rotateKeys', { source: 'settings' })).toMatchObject({
    code: 'SIGNATURE_INVALID',
    message: expect.stringContaining(planted),
  })
})

testWithWorkers('the key check decrypts a recovery point of every source, and fails if it cannot', async () => {
  const checked = await runWorkflow(workerWith({ recipients: [next], identityFile: old.file }), 'checkKeys')
  expect(checked).toMatchObject({
    outcome: 'success',
    sources: [{ source: 'plans' }, { source: 'settings', point: id, extent: 'whole' }],
  })

  const lost = workerWith({ recipients: [next], identityFile: next.file })
  expect(await runUntilFailure(lost, 'checkKeys')).toMatchObject({
    code: 'KEY_WRONG',
    outcome: 'failed',
    message: expect.stringMatching(/Cannot decrypt .*plans.*; .*settings/),
  })
  expect(await runUntilFailure(workerWith({ recipients: [old] }), 'checkKeys', { source: 'settings' })).toMatchObject({
    code: 'KEY_MISSING',
  })

  await runWorkflow(workerWith({ recipients: [next], identityFile: old.file }), 'rotateKeys')
  expect(await runWorkflow(lost, 'checkKeys', { source: 'settings' })).toMatchObject({ sources: [{ point: id }] })
})

async function statusText(): Promise<string> {
  const file = join(dir, 'holdfast.yaml')
  await writeFile(file, JSON.stringify({ ...configOf({ recipients: [next] }), temporal: stage.temporal }))
  const streams = catchStreams()
  const unused = async () => {}
  await createProgram({ serve: unused, up: unused, openServices }, streams).run(['--config', file, 'status'])
  return streams.stdout
}

testWithWorkers('status shows a failed key check until a check of all sources succeeds', async () => {
  const seen = async (ended: string) => {
    const found = () => findLastKeyCheck(stage.client)
    return until(async () => ((await found())?.workflowId === ended ? found() : undefined), {
      timeoutMs: 60_000,
      everyMs: 250,
      label: ended,
    })
  }
  const look = async (identity: Identity, input: object = {}) => {
    const run = await start(workerWith({ recipients: [next], identityFile: identity.file }), 'checkKeys', input)
    await run.result().catch(() => {})
    return run.workflowId
  }
  const failed = await look(next)
  expect(await seen(failed)).toMatchObject({ ok: false })
  expect(await statusText()).toContain(`could not decrypt some backups\n  next: holdfast run show ${failed}`)

  const one = await look(old, { source: 'settings' })
  const listed = async () => {
    for await (const { closeTime } of stage.client.workflow.list({ query: `WorkflowId = '${one}'` }))
      if (closeTime) return true
    return false
  }
  await until(listed, { timeoutMs: 60_000, everyMs: 250, label: one })
  expect(await findLastKeyCheck(stage.client)).toMatchObject({ workflowId: failed })

  expect(await seen(await look(old))).toMatchObject({ ok: true })
  expect(await statusText()).not.toContain('could not decrypt')
})

testWithWorkers('the workflow history of a rotation contains no private or wrapped key', async () => {
  const worker = workerWith({ recipients: [next], identityFile: old.file })
  const run = await start(worker, 'rotateKeys', {})
  await run.result()
  const history = JSON.stringify(await run.fetchHistory(), (key, value: unknown) =>
    key === 'data' && typeof value === 'string' ? Buffer.from(value, 'base64').toString() : value,
  )
  const secret = /AGE-SECRET-KEY-\w+/.exec(await readFile(old.file, 'utf8'))?.[0] ?? 'none'
  expect(history).toContain(next.recipient)
  expect(history).not.toContain(secret)
  expect(history).not.toContain('X25519')
})
