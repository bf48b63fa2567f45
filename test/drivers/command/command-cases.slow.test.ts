/**
 * Tests the guarantees of the command driver: partial backups are not stored, secrets are not disclosed, and a restore
 * in place is first tested on a scratch instance.
 */
import { cpSync } from 'node:fs'
import { chmod, mkdir, mkdtemp, readdir, readFile, rm, stat, writeFile } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { afterAll, afterEach, beforeAll, beforeEach, describe, expect, it } from 'vitest'
import { runLedger, ledgerCommands, ledgerContents, TOKEN } from '../../../scripts/sources/command.ts'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import { commandSource } from '../../../src/drivers/command/config.ts'
import { driver as commandDriver } from '../../../src/drivers/command/driver.ts'
import { parseTapOutput, parseCounts } from '../../../src/drivers/command/runner.ts'
import type { Source } from '../../../src/drivers/source.ts'
import type { RestoredInstance } from '../../../src/driver-kit/job.ts'
import { createArtifactSource } from '../../../src/repository/stream/artifact-source.ts'
import { createMemoryStore } from '../../support/memory-store.ts'
import {
  contextFor,
  describeDriver,
  type DriverHarness,
  failures,
  nextRequest,
  openRepository,
  openTestSource,
  type Repository,
  takePoint,
} from '../../conformance/driver.ts'
import { commandLines } from '../../support/processes.ts'

let dir: string
let root: string
let repository: Repository
let keys: Repository
/** A recovery point of the ledger in its initial state. */
let point: Manifest
beforeAll(async () => {
  repository = keys = await openRepository()
  root = join(keys.dir, 'ledger')
  await mkdir(root)
  await runLedger('init', root)
  point = await take()
})
afterAll(() => rm(keys.dir, { recursive: true, force: true }))
beforeEach(async () => {
  dir = await mkdtemp(join(tmpdir(), 'holdfast-command-'))
  root = join(dir, 'ledger')
  cpSync(join(keys.dir, 'ledger'), root, { recursive: true })
  repository = keys
})
afterEach(() => rm(dir, { recursive: true, force: true }))

/** Differs from the commands of test files that run at the same time. */
const SLEEP = `sleep 1000.${process.pid}1`
const sleeping = async () => (await commandLines()).filter((line) => line.includes(SLEEP))
const sh = (script: string): string[] => ['sh', '-c', script]
const driverOf = (commands: Record<string, string[] | undefined> = {}, more: object = {}, token = TOKEN): Source =>
  openTestSource(
    commandDriver,
    commandSource.parse({
      driver: 'command',
      repository: 'hot',
      commands: { ...ledgerCommands(root), ...commands },
      env: { LEDGER_WORD: 'token' },
      ...more,
    }),
    { source: 'ledger', secret: async () => token },
  )
const source = () => createArtifactSource({ store: repository.store, identityFile: repository.identity.file })
const take = (driver = driverOf()) => takePoint(driver, repository, nextRequest())
const scratch = () => join(dir, 'scratch')
const restore = (driver: Source, manifest: Manifest) =>
  driver.restore(contextFor(), manifest, source(), { dir: scratch() })
const exists = (path: string) =>
  stat(path).then(
    () => true,
    () => false,
  )

async function stored(): Promise<string[]> {
  const keys: string[] = []
  for await (const { key } of repository.store.list('')) keys.push(key)
  for await (const { key } of repository.store.pendingUploads('')) keys.push(key)
  return keys
}

describe('the backup command', () => {
  beforeEach(() => {
    repository = { ...keys, store: createMemoryStore() }
  })

  it.each([
    ['fails at its end', 'echo much; echo it broke >&2; exit 3', 'exited with 3: it broke'],
    ['is killed', 'echo much; kill -9 $$', 'SIGKILL'],
    ['is not there', '/no/such/program', 'not found'],
  ])('stores nothing if it %s', async (_, script, reason) => {
    await expect(take(driverOf({ backup: sh(script) }))).rejects.toThrow(reason)
    expect(await stored()).toEqual([])
  })

  it('is stopped with its child processes on timeout, and stores nothing', async () => {
    const hanging = driverOf(
      { backup: sh(`${SLEEP} & ${SLEEP}`), check: undefined, counts: undefined },
      { timeout: '1s' },
    )
    await expect(take(hanging)).rejects.toMatchObject({ code: 'PROCESS_TIMEOUT' })
    expect(await sleeping()).toEqual([])
    expect(await stored()).toEqual([])
  })

  it('causes a warning if it prints nothing', async () => {
    const manifest = await take(driverOf({ backup: ['true'], counts: undefined }))
    expect(manifest.warnings).toEqual([{ id: 'source-empty', message: 'the backup command printed nothing' }])
  })

  it('receives the source, recovery point ID and target in environment variables', async () => {
    const manifest = await take(driverOf({ backup: sh('echo "$HOLDFAST_SOURCE $HOLDFAST_POINT $HOLDFAST_TARGET"') }))
    const [artifact] = manifest.artifacts
    const chunks: Buffer[] = []
    if (artifact) for await (const chunk of await source().read(artifact)) chunks.push(chunk)
    expect(Buffer.concat(chunks).toString()).toBe(`ledger ${manifest.id} source\n`)
    expect(manifest.inventory?.['data']).toMatchObject({ bytes: artifact?.plainBytes, digest: artifact?.contentBlake3 })
  })
})

describe('a secret in env', () => {
  it('is redacted from errors and preflight results even if the program prints it', async () => {
    const wrong = 'wrong-token-2718281828'
    const error = await driverOf({ check: undefined }, {}, wrong)
      .backup(contextFor(), nextRequest(), {
        storeChunked: async ({ stream }: { stream: AsyncIterable<Buffer> }) => {
          for await (const _ of stream) void _
          throw new Error('it ended well')
        },
      } as never)
      .catch((caught: unknown) => caught)
    expect(error).toMatchObject({
      code: 'PROCESS_FAILED',
      message: expect.stringContaining('the token *** is not valid'),
    })
    expect(JSON.stringify([error, (error as Error).message, (error as Error).cause])).not.toContain(wrong)
    const check = await driverOf({}, {}, wrong).preflight(contextFor())
    expect(JSON.stringify(check)).not.toContain(wrong)
  })

  it('is rejected by the configuration schema if it is used as an argument', () => {
    const commands = { ...ledgerCommands(root), backup: ['dump', '--password=${env:PASSWORD}'] }
    const { success, error } = commandSource.safeParse({ driver: 'command', repository: 'hot', commands })
    expect(success).toBe(false)
    expect(error?.message).toContain('put secrets into env')
  })

  it('does not appear in the process list', async () => {
    const list = join(dir, 'processes')
    await take(driverOf({ backup: sh(`cat /proc/[0-9]*/cmdline > ${list} 2>/dev/null; echo x`), counts: undefined }))
    const seen = await readFile(list, 'utf8')
    expect([seen.includes(list), seen.includes(TOKEN)]).toEqual([true, false])
  })
})

describe('preflight', () => {
  it('reports the stderr of a failed check command, and throws a retryable error on exit code 75', async () => {
    const { checks } = await driverOf({ check: sh('echo disk is full >&2; exit 1') }).preflight(contextFor())
    expect(checks).toMatchObject([{ name: 'check', ok: false, required: true, detail: 'exits with 1: disk is full' }])
    await expect(driverOf({ check: sh('echo starting; exit 75') }).preflight(contextFor())).rejects.toMatchObject({
      code: 'SOURCE_UNREACHABLE',
      retryable: true,
    })
  })

  it('throws TOOL_MISSING if a configured program does not exist', async () => {
    await expect(driverOf({ restore: ['/no/such/restore'] }).preflight(contextFor())).rejects.toMatchObject({
      code: 'TOOL_MISSING',
    })
  })
})

describe('counts', () => {
  it('are compared as a range, with a warning, if they change during the backup', async () => {
    const counter = join(dir, 'counter')
    await writeFile(counter, '5')
    const counts = (value: string) =>
      driverOf({
        counts: sh(value),
        backup: sh(`echo 9 > ${counter}; echo data`),
        restore: sh('cat >/dev/null'),
        verify: ['true'],
      })
    const manifest = await take(counts(`echo rows $(cat ${counter}); echo fixed 1`))
    expect(manifest.warnings).toEqual([
      { id: 'source-changed', message: 'these counts changed during the backup, and are compared as a range: rows' },
    ])
    for (const [rows, ok] of [
      [4, false],
      [5, true],
      [7, true],
      [9, true],
      [10, false],
    ] as const) {
      const driver = counts(`echo rows ${rows}; echo fixed 1`)
      const { target } = await restore(driver, manifest)
      const found = await driver.verify(contextFor(), manifest, target, { depth: 'full', checks: [] })
      expect([rows, found.find(({ name }) => name === 'count rows')]).toMatchObject([
        rows,
        { ok, expected: '5 to 9', actual: String(rows) },
      ])
    }
  })

  it('fail verification if their names differ from the recorded names', async () => {
    const driver = driverOf({ counts: sh('echo entries 100; echo new 1') })
    const { target } = await restore(driver, point)
    const red = failures(await driver.verify(contextFor(), point, target, { depth: 'full', checks: [] }))
    expect(red.map(({ name }) => name)).toEqual(['count balance in cents', 'count new'])
  })

  it('are parsed from lines with a name and a value', () => {
    expect(parseCounts('# head\nusers 12\n  open orders  3.5 \nalone\n\n')).toEqual({
      users: '12',
      'open orders': '3.5',
    })
  })
})

it('parses TAP output into checks, and adds a failed check if the count differs from the plan', () => {
  expect(parseTapOutput('1..4\nok 1 - a b\nnot ok 2 - c: it is: gone\nok\n# note\nokay\n')).toEqual([
    { id: 'tap-test', name: 'a b', ok: true, expected: 'ok', actual: 'ok' },
    { id: 'tap-test', name: 'c', ok: false, expected: 'ok', actual: 'not ok: it is: gone' },
    { id: 'tap-test', name: 'check 3', ok: true, expected: 'ok', actual: 'ok' },
    { id: 'tap-plan', name: 'plan', ok: false, expected: '4 checks', actual: '3' },
  ])
})

describe('a restore', () => {
  it('removes its directory and reports stderr if the restore command fails', async () => {
    const driver = driverOf({ restore: sh('cat > "$HOLDFAST_DIR/half"; echo no room >&2; exit 1') })
    await expect(restore(driver, point)).rejects.toThrow('no room')
    expect(await exists(scratch())).toBe(false)
  })

  it('reports both errors if the restore command and the cleanup command fail', async () => {
    const driver = driverOf({
      restore: sh('cat >/dev/null; echo no room >&2; exit 1'),
      cleanup: sh('echo busy >&2; exit 1'),
    })
    await expect(restore(driver, point)).rejects.toThrow(/no room.*removing .* also failed.*busy/s)
  })

  it('fails if the restore command reads only part of its input', async () => {
    const manifest = await take(driverOf({ backup: sh('head -c 4000000 /dev/urandom'), counts: undefined }))
    await expect(restore(driverOf({ restore: sh('head -c 10 >/dev/null') }), manifest)).rejects.toMatchObject({
      code: 'PROCESS_FAILED',
    })
  })

  it('has its background processes stopped when another driver instance destroys it', async () => {
    const server = `cat >/dev/null; cd "$HOLDFAST_DIR"; setsid ${SLEEP} >/dev/null 2>&1 </dev/null & echo $! > "$HOLDFAST_DIR/pid"`
    const { target } = await restore(driverOf({ restore: sh(server) }), point)
    const pid = Number(await readFile(join(target.dir, 'pid'), 'utf8'))
    expect(await exists(`/proc/${pid}`)).toBe(true)
    await driverOf().destroy({ dir: target.dir })
    expect(await sleeping()).toEqual([])
    expect(await exists(target.dir)).toBe(false)
  })

  it('keeps its directory if the cleanup command fails, so that destroy can be retried', async () => {
    const { target } = await restore(driverOf(), point)
    await expect(driverOf({ cleanup: ['false'] }).destroy(target)).rejects.toMatchObject({ code: 'PROCESS_FAILED' })
    expect(await exists(target.dir)).toBe(true)
    await driverOf().destroy(target)
    expect(await exists(target.dir)).toBe(false)
  })

  it('does not destroy a directory that the driver did not create', async () => {
    await mkdir(scratch())
    await writeFile(join(scratch(), 'precious'), 'x')
    await expect(driverOf().destroy({ dir: scratch() })).rejects.toMatchObject({ code: 'SOURCE_UNFIT' })
    expect(await exists(join(scratch(), 'precious'))).toBe(true)
  })

  it.runIf(process.getuid?.() === 0)('runs as osUser in a directory owned by that user', async () => {
    await chmod(dir, 0o755)
    await chmod(root, 0o755)
    const driver = driverOf(
      { restore: sh('cat > "$HOLDFAST_DIR/data"'), verify: sh('test "$(id -un)" = nobody && echo ok user') },
      { osUser: 'nobody' },
    )
    const { target } = await restore(driver, point)
    expect((await stat(join(target.dir, 'data'))).uid).toBe((await stat(target.dir)).uid)
    const checks = await driver.verify(contextFor(), point, target, { depth: 'restore', checks: [] })
    expect(checks.find(({ name }) => name === 'user')).toMatchObject({ ok: true })
    await driver.destroy(target)
  })
})

describe('a restore in place', () => {
  const live = (driver = driverOf()) => driver.inPlace as NonNullable<Source['inPlace']>
  const request = () => ({ context: contextFor(), manifest: point, artifacts: source(), dir: scratch() })

  it('requires a fingerprint command and a matching confirmation', async () => {
    expect(driverOf({ fingerprint: undefined }).inPlace).toBeUndefined()
    const fingerprint = await live().fingerprint(contextFor())
    expect(fingerprint).toMatch(/^ledger [0-9a-f-]{36}$/)
    await expect(live().check(request(), '')).rejects.toMatchObject({
      code: 'CONFIRM_MISMATCH',
      details: { fingerprint },
    })
    await expect(live().commit(request(), 'another', undefined)).rejects.toMatchObject({ code: 'CONFIRM_MISMATCH' })
    await live().check(request(), fingerprint)
    await expect(live(driverOf({ fingerprint: ['true'] })).fingerprint(contextFor())).rejects.toMatchObject({
      code: 'SOURCE_UNFIT',
    })
  })

  it('is staged without changing the live store, and commits idempotently', async () => {
    const before = await ledgerContents(root)
    await runLedger('add', root)
    const confirm = await live().fingerprint(contextFor())
    await live().stage(request())
    expect(await readdir(scratch())).toEqual(['.holdfast-scratch'])
    expect(await ledgerContents(root)).not.toBe(before)
    for (let round = 1; round <= 2; round += 1) {
      await live().commit(request(), confirm, undefined)
      expect(await ledgerContents(root)).toBe(before)
    }
    await live().rollback(request())
  })

  it('does not run the restore command again if an attempt ends before its checks', async () => {
    const confirm = await live().fingerprint(contextFor())
    await live().stage(request())
    const onProgress = ({ phase }: { phase: string }) => {
      if (phase === 'verify') throw new Error('interrupted')
    }
    await expect(
      live().commit({ ...request(), context: { ...contextFor(), onProgress } }, confirm, undefined),
    ).rejects.toThrow('interrupted')
    await runLedger('add', root)
    const written = await ledgerContents(root)
    const differing = driverOf({ verify: ['echo', 'not ok 1 - entries'] })
    const { warnings } = await live(differing).commit(request(), confirm, undefined)
    expect(await ledgerContents(root)).toBe(written)
    expect(warnings).toEqual([
      { id: 'restored-differently', message: expect.stringContaining('an interrupted attempt restored the data') },
    ])
    await live().rollback(request())
  })

  it('fails during staging if the scratch instance fails verification', async () => {
    const unusable = driverOf({ verify: sh('echo "not ok sums: 3 are off"') })
    await expect(live(unusable).stage(request())).rejects.toMatchObject({
      code: 'VERIFY_FAILED',
      message: expect.stringContaining('3 are off'),
    })
    expect(await readdir(scratch())).toEqual(['.holdfast-scratch'])
  })

  it('reports both errors if the test restore and the cleanup command fail', async () => {
    const driver = driverOf({
      restore: sh('cat >/dev/null; echo no room >&2; exit 1'),
      cleanup: sh('echo busy >&2; exit 1'),
    })
    await expect(live(driver).stage(request())).rejects.toThrow(/no room.*removing .* also failed.*busy/s)
  })

  it('fails if the live store fails verification after the commit', async () => {
    const unusable = driverOf({ verify: sh('test "$HOLDFAST_TARGET" = scratch') })
    const confirm = await live().fingerprint(contextFor())
    await expect(live(unusable).commit(request(), confirm, undefined)).rejects.toMatchObject({ code: 'VERIFY_FAILED' })
  })
})

async function openHarness(): Promise<DriverHarness> {
  const dir = await mkdtemp(join(tmpdir(), 'holdfast-command-'))
  const root = join(dir, 'ledger')
  const scratchRoot = join(dir, 'scratch')
  await mkdir(root)
  await mkdir(scratchRoot)
  await runLedger('init', root)
  const config = commandSource.parse({
    driver: 'command',
    repository: 'hot',
    commands: ledgerCommands(root),
    env: { LEDGER_WORD: 'token' },
  })
  const entry = ({ dir: folder }: RestoredInstance, number = 7) =>
    join(folder, 'entries', String(number).padStart(8, '0'))
  const kept = new Map<string, string>()
  const rewrite = async (file: string, text: (before: string) => string) => {
    const before = await readFile(file, 'utf8')
    kept.set(file, before)
    await writeFile(file, text(before))
  }
  const undo = async (file: string) => writeFile(file, kept.get(file) ?? '')
  return {
    driver: openTestSource(commandDriver, config, { source: 'ledger', secret: async () => TOKEN }),
    scratchRoot,
    state: () => ledgerContents(root),
    leftovers: async () => (await readdir(root)).filter((name) => !['entries', 'id', 'token'].includes(name)),
    alive: (folder) =>
      stat(folder).then(
        () => true,
        () => false,
      ),
    leaks: async (target) => (((await stat(target.dir)).mode & 0o077) === 0 ? [] : ['others may enter']),
    checks: {
      holds: {
        name: 'entries',
        run: ['sh', '-c', 'test -d "$HOLDFAST_DIR/entries" && test "$HOLDFAST_TARGET" = scratch'],
      },
      red: [{ name: 'fails', run: ['false'] }],
      missingProgram: { name: 'no program', run: ['/no/such/program'] },
    },
    tamperings: [
      {
        name: 'an altered amount',
        change: (target) => rewrite(entry(target), (text) => text.replace(/"amount":\d+/, '"amount":1000')),
        undo: (target) => undo(entry(target)),
        red: /^(chain|count balance in cents)$/,
      },
      {
        name: 'an amount that is none',
        change: (target) => rewrite(entry(target, 99), (text) => text.replace(/"amount":\d+/, '"amount":"x"')),
        undo: (target) => undo(entry(target, 99)),
        red: /^(amounts|count balance in cents)$/,
      },
      {
        name: 'a missing last entry',
        change: async (target) => {
          await rewrite(entry(target, 99), (text) => text)
          await rm(entry(target, 99))
        },
        undo: (target) => undo(entry(target, 99)),
        red: /^count /,
      },
      {
        name: 'an entry that cannot be read',
        change: (target) => rewrite(entry(target), () => '{'),
        undo: (target) => undo(entry(target)),
        red: /^(verify|counts)$/,
      },
    ],
    close: () => rm(dir, { recursive: true, force: true }),
  }
}

describeDriver('command', openHarness)
