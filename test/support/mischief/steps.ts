/** The steps of `npm run mischief`. A step is plain data, so that it can be printed and replayed. */
import { createHash } from 'node:crypto'
import { existsSync } from 'node:fs'
import { appendFile, chmod, glob, mkdir, open, readdir, readFile, rm, stat, writeFile } from 'node:fs/promises'
import { dirname, join, relative } from 'node:path'
import { setTimeout as delay } from 'node:timers/promises'
import fc from 'fast-check'
import { findProgram } from '../../../scripts/toolbox/find.ts'
import { withClient } from '../../../src/postgres/connection/client.ts'
import { run } from '../../../src/util/process/run.ts'
import { until } from '../../../src/util/concurrency/wait.ts'
import { CLUSTER, SOURCES, type SourceName } from './installation.ts'
import type { Oracle } from './oracle.ts'

/** Each action derives its details from the number `choice`. */
export interface Step {
  action: keyof typeof ACTIONS
  source: SourceName
  choice: number
}

type Action = (oracle: Oracle, source: SourceName, choice: number) => Promise<unknown>

/** Selects an item. Each `digit` gives a selection that is independent of the others. */
const pick = <T>(items: readonly T[], choice: number, digit = 0): T =>
  items[createHash('sha256').update(`${choice}/${digit}`).digest().readUInt32LE() % items.length] as T

/** Returns lines of hexadecimal digits that depend only on `choice`. */
const createText = (choice: number, bytes: number): string =>
  createHash('shake128', { outputLength: bytes / 2 })
    .update(String(choice))
    .digest('hex')
    .replace(/.{64}/g, '$&\n')

const FILES = Array.from({ length: 8 }, (_, number) => `${number % 2 ? 'media/' : ''}file-${number}`)

/** Creates the first state of both sources. The folder has an excluded file, and is large enough for deltas. */
export async function fillSources(oracle: Oracle): Promise<void> {
  const { root } = oracle.installation
  await mkdir(join(root, 'media'))
  for (const [number, name] of [...FILES, 'cache.tmp'].entries())
    await writeFile(join(root, name), createText(-number, 400_000))
  // Without this file, a few rewritten files would exceed `deltas.maxSize`, and chains would stay short.
  await writeFile(join(root, 'archive'), createText(-100, 6_000_000))
  for (const source of SOURCES) await oracle.record(source, async () => {})
}

async function writeRows({ installation: { cluster } }: Oracle, choice: number): Promise<void> {
  const id = choice % 40_000
  const statements = [
    `update items set note = '${choice}' where id = ${id}`,
    `update items set price = price + 1 where id % 997 = ${choice % 997}`,
    `insert into items (id, price, note) select id + (select max(id) from items), 1, '${choice}' from generate_series(1, 300) id`,
    `delete from items where id between ${id} and ${id + 200}`,
    `begin; update items set note = 'aborted' where id < ${id} and id % 50 = 0; rollback`,
    `update tags set name = '${choice}' where id = ${choice % 50}`,
  ]
  await cluster.query(pick(statements, choice), 'shop')
  await cluster.query(
    pick(['select', 'select', 'vacuum items', 'vacuum freeze items', 'checkpoint'], choice, 1),
    'shop',
  )
}

async function writeFiles({ installation: { root } }: Oracle, choice: number): Promise<void> {
  const [path, added] = [join(root, pick(FILES, choice)), join(root, `added-${choice % 3}`)]
  const writes = [
    () => writeFile(path, createText(choice, 400_000)),
    () => appendFile(path, createText(choice, 1_000)),
    () => writeFile(added, createText(choice, 5_000)),
    () => rm(added, { force: true }),
    () => chmod(path, pick([0o600, 0o644], choice, 2)),
    () => overwriteSilently(path, choice),
  ]
  await pick(writes, choice, 1)()
}

/** Changes a part of a file, and keeps its size and its modification time. */
async function overwriteSilently(path: string, choice: number): Promise<void> {
  const { mtimeNs } = await stat(path, { bigint: true })
  const file = await open(path, 'r+')
  await file.write(createText(choice, 100), 5_000).finally(() => file.close())
  await run({ program: 'touch', args: [`--date=@${String(mtimeNs).replace(/\d{9}$/, '.$&')}`, path] })
}

const write: Action = (oracle, source, choice) =>
  oracle.record(source, () => (source === 'shop' ? writeRows : writeFiles)(oracle, choice))

const backUp: Action = async (oracle, source, choice) => {
  const options = [
    pick([[], [], [], [], [], [], [], ['--kind', 'full']], choice, 10),
    pick([[], ['--verify', 'full']], choice, 11),
  ].flat()
  const before = await oracle.listPoints(source)
  await oracle.installation.command('backup', source, ...options)
  // Retention has deleted something, which the other recovery points may have needed.
  if ((await oracle.listPoints(source)).length < before.length) oracle.recheck(source)
}

const MIGRATIONS = [
  'alter table items rename price to old; alter table items add price numeric; update items set price = old + 0.5; alter table items drop old',
  'alter table items alter price type bigint using price + 1',
  'alter table items drop if exists flag; alter table items add flag int default CHOICE',
  "truncate tags; insert into tags select id, 'CHOICE' from generate_series(1, 50) id",
  'create table new_tags (like tags including all); insert into new_tags select id, md5(name) from tags; drop table tags; alter table new_tags rename to tags',
]

/** Commits a migration after the backup has begun to wait for its lock. */
const migrateDuringBackup: Action = (oracle, _source, choice) => {
  const { cluster } = oracle.installation
  return withClient(cluster.connection('shop'), {}, async (client) => {
    await client.query(`begin; set search_path = public; ${pick(MIGRATIONS, choice).replace('CHOICE', String(choice))}`)
    let hasEnded = false
    const backup = backUp(oracle, 'shop', choice).finally(() => {
      hasEnded = true
    })
    const isWaiting = async () => hasEnded || (await cluster.query('select from pg_locks where not granted')).length > 0
    await until(isWaiting, { timeoutMs: 120_000, label: 'the backup to wait for the migration' })
    await Promise.all([oracle.record('shop', () => client.query('commit')), backup])
  })
}

const pickPoint = async (oracle: Oracle, source: SourceName, choice: number) =>
  pick(await oracle.listPoints(source), choice, 20)?.id ?? 'latest'
const pickRepository = (choice: number) => pick([[], [], ['--repository', 'dr']], choice, 21)

const verify: Action = async (oracle, source, choice) => {
  const options = ['--depth', pick(['read', 'full'], choice, 22), ...pickRepository(choice)]
  await oracle.installation.command('verify', source, await pickPoint(oracle, source, choice), ...options)
}

const restore: Action = async (oracle, source, choice) =>
  oracle.restore(source, await pickPoint(oracle, source, choice), ...pickRepository(choice))

const restoreInPlace: Action = async (oracle, source, choice) => {
  const { dir, cluster } = oracle.installation
  await oracle.restoreInPlace(source, await pickPoint(oracle, source, choice))
  for (const name of await readdir(dir))
    if (name.startsWith('site_pre_restore_')) await rm(join(dir, name), { recursive: true })
  for (const { datname } of await cluster.query("select datname from pg_database where datname ~ '_pre_restore_'"))
    await cluster.query(`drop database "${datname}" with (force)`)
}

const replicate: Action = ({ installation }, source) => installation.command('point', 'replicate', source)

const prune: Action = async (oracle, source, choice) => {
  const id = await pickPoint(oracle, source, choice)
  const args = pick(
    [
      ['prune', source],
      ['point', 'delete', source, id, '--confirm', id],
    ],
    choice,
    30,
  )
  await oracle.installation.command(...args, ...pickRepository(choice))
  oracle.recheck(source)
}

/** Follows docs/keys.md. The old identities are removed only if every command has succeeded without a warning. */
const rotateKey: Action = async (oracle) => {
  const { command, reconfigure, dir } = oracle.installation
  const { stdout: identity } = await run({ program: findProgram('age-keygen'), args: [] })
  const identityFile = /identityFile: (.*)/.exec(await readFile(join(dir, 'holdfast.yaml'), 'utf8'))?.[1] ?? ''
  await appendFile(identityFile, identity)
  await reconfigure(({ encryption }) => Object.assign(encryption, { recipients: identity.match(/age1\w+/) }))
  const results = [await command('keys', 'rotate')]
  for (const source of SOURCES) results.push(await command('point', 'replicate', source))
  if (results.every(({ value }) => value['outcome'] === 'success')) {
    await writeFile(identityFile, identity)
    // A rotation does not cover archived WAL, so a recovery now needs a new base backup.
    await command('backup', CLUSTER)
    oracle.moments.length = 0
  }
  for (const source of SOURCES) oracle.recheck(source)
}

const damageObject: Action = async (oracle, source, choice) => {
  const repository = pick(['hot', 'hot', 'hot', 'dr'] as const, choice, 40)
  const folder = oracle.installation.folders[repository]
  const pattern = join(folder, 'holdfast/v1', source, pick(['*/data/**/*.age', '*/data/**/*.age', '**'], choice, 41))
  const files = (await Array.fromAsync(glob(pattern, { withFileTypes: true }))).filter(
    (entry) => entry.isFile() && !FOREIGN_NAMES.includes(entry.name),
  )
  const keys = files.map(({ parentPath, name }) => relative(folder, join(parentPath, name))).sort()
  // The output of a command does not always say which copy of an object is damaged.
  const key = pick(
    keys.filter((candidate) => !oracle.damages.some((damage) => damage.key === candidate)),
    choice,
    42,
  )
  if (!key) return
  const original = await readFile(join(folder, key))
  const flipped = Buffer.from(original).fill(
    (original.at(choice % original.length) ?? 0) ^ 1,
    choice % original.length,
    (choice % original.length) + 1,
  )
  const replacement = pick([flipped, flipped, original.subarray(0, original.length >> 1), undefined], choice, 43)
  await rm(join(folder, key))
  if (replacement) await writeFile(join(folder, key), replacement)
  oracle.damages.push({ source, repository, key, original, isHidden: true, patience: pick([0, 2, 5], choice, 44) })
  oracle.recheck(source)
}

/** Puts the damaged objects back, unless their recovery points were deleted. */
const repairObjects: Action = async ({ damages, installation: { folders } }) => {
  for (const { repository, key, original } of damages.splice(0)) {
    const path = join(folders[repository as 'hot'], key)
    if (existsSync(dirname(path))) await writeFile(path, original)
  }
}

/** A repair that succeeds must have left no damaged data in a published recovery point. */
const checkAndRepair: Action = async (oracle) => {
  const { command, folders } = oracle.installation
  const { isDone } = await command('repository', 'check', '--repair')
  for (const damage of isDone ? oracle.damages.filter(({ key }) => key.endsWith('.age')) : []) {
    const path = join(folders[damage.repository as 'hot'], damage.key)
    const manifest = await readFile(path.replace(/^(.*\/v1\/[^/]+\/[^/]+)\/.*/, '$1/manifest.json'), 'utf8').catch(
      () => '',
    )
    if (manifest.includes(damage.key) && !damage.original.equals(await readFile(path)))
      throw new Error(`The repair succeeded, but ${damage.key} is still damaged in ${damage.repository}`)
    if (manifest) oracle.damages.splice(oracle.damages.indexOf(damage), 1)
  }
  for (const source of SOURCES) oracle.recheck(source)
}

const recoverToMoment: Action = (oracle, _source, choice) => oracle.recover(pick(oracle.moments, choice, 80))

/** Damages a replicated WAL segment, which a recovery must then take from the replica, and a repair must put back. */
const damageWal: Action = async (oracle, source, choice) => {
  const { command, folders } = oracle.installation
  await command('point', 'replicate', CLUSTER)
  const keys = await Array.fromAsync(glob('holdfast/wal/**/*.age', { cwd: folders.dr }))
  const key = pick(keys.filter((name) => !name.includes('.piece')).sort(), choice, 81)
  if (!key) return
  const path = join(folders.hot, key)
  const original = await readFile(path)
  await writeFile(path, original.toReversed())
  await recoverToMoment(oracle, source, choice)
  await checkAndRepair(oracle, source, choice)
  if (!original.equals(await readFile(path))) throw new Error(`The repair has left ${key} damaged`)
}

const updateStandby: Action = (oracle) => oracle.updateStandby()

const FOREIGN_NAMES = ['.DS_Store', 'Thumbs.db', 'manifest (conflicted copy).json', '._manifest.json']

const addForeignFile: Action = async ({ installation: { folders }, foreignFiles }, _source, choice) => {
  const pattern = join(
    pick([folders.hot, folders.dr], choice, 90),
    'holdfast',
    pick(['v1', 'v1', 'wal', 'audit'], choice, 91),
    '**/',
  )
  const folder = pick((await Array.fromAsync(glob(pattern))).sort(), choice, 92)
  if (!folder) return
  const file = join(folder, pick(FOREIGN_NAMES, choice, 93))
  await mkdir(folder, { recursive: true })
  await writeFile(file, 'foreign')
  foreignFiles.add(file)
}

const loseTemporalState: Action = async ({ installation: { dir, awaitIdle, kill, start, command } }) => {
  await awaitIdle()
  await kill()
  await rm(join(dir, 'state'), { recursive: true, maxRetries: 5 })
  await start()
  await command('apply')
}

const RUNS = [backUp, backUp, verify, restoreInPlace, replicate, prune, checkAndRepair]

const failS3DuringRun: Action = async (oracle, source, choice) => {
  const state = { isFailing: true, requests: 0 }
  const matches = () => state.isFailing && pick([true, ...Array(20).fill(false)], choice, state.requests++)
  oracle.installation.s3.failNext(matches, pick(['busy', 'denied', 'lost reply', 'cut'], choice, 95), 8)
  await pick([replicate, replicate, verify, restore, prune, checkAndRepair], choice, 96)(oracle, source, choice)
  state.isFailing = false
}

const killDuringRun: Action = async (oracle, source, choice) => {
  const { kill, start } = oracle.installation
  const crash = delay(pick([300, 600, 1000, 1500, 2500], choice, 50)).then(kill)
  await Promise.all([pick(RUNS, choice, 51)(oracle, source, choice), crash.then(start)])
}

const fillDiskDuringRun: Action = async (oracle, source, choice) => {
  const disk = pick(Object.values(oracle.installation.disks), choice, 60)
  await disk.fill(pick([0, 20_000, 500_000, 45_000_000], choice, 61))
  await pick([...RUNS, restore], choice, 62)(oracle, source, choice).finally(disk.free)
}

const writeAndBackUp: Action = (...args) => write(...args).then(() => backUp(...args))

/** Takes many deltas without a check in between, so that other steps meet long chains. Then verifies the last one. */
const growChain: Action = async (oracle, source, choice) => {
  for (let count = pick(source === 'site' ? [3, 7, 15, 31] : [3, 6, 7, 15], choice, 70); count > 0; count--) {
    await write(oracle, source, choice + count)
    await oracle.installation.command('backup', source)
  }
  await oracle.listPoints(source)
  oracle.recheck(source)
  await oracle.installation.command('verify', source, 'latest', '--depth', 'full')
}

const damageAndRestoreInPlace: Action = async (oracle, source, choice) => {
  const path = join(oracle.installation.root, pick(FILES, choice))
  await oracle.record(source, () => (source === 'site' ? overwriteSilently(path, choice) : writeRows(oracle, choice)))
  await restoreInPlace(oracle, source, choice)
}

/** Each action with its weight. */
const ACTIONS = {
  write: [write, 4],
  writeAndBackUp: [writeAndBackUp, 12],
  growChain: [growChain, 5],
  migrateDuringBackup: [migrateDuringBackup, 2],
  verify: [verify, 4],
  restore: [restore, 2],
  restoreInPlace: [restoreInPlace, 1],
  damageAndRestoreInPlace: [damageAndRestoreInPlace, 3],
  replicate: [replicate, 3],
  prune: [prune, 2],
  rotateKey: [rotateKey, 2],
  damageObject: [damageObject, 5],
  repairObjects: [repairObjects, 1],
  checkAndRepair: [checkAndRepair, 3],
  recoverToMoment: [recoverToMoment, 3],
  damageWal: [damageWal, 2],
  updateStandby: [updateStandby, 3],
  addForeignFile: [addForeignFile, 3],
  loseTemporalState: [loseTemporalState, 2],
  failS3DuringRun: [failS3DuringRun, 4],
  killDuringRun: [killDuringRun, 2],
  fillDiskDuringRun: [fillDiskDuringRun, 4],
} as const satisfies Record<string, [Action, number]>

const weightedActions = Object.entries(ACTIONS).map(([name, [, weight]]) => ({
  arbitrary: fc.constant(name as Step['action']),
  weight,
}))

/** Steps on the folder are more frequent, because they take a fifth of the time. */
export const stepArbitrary: fc.Arbitrary<Step> = fc.noBias(
  fc.record({
    action: fc.oneof(...weightedActions),
    source: fc.constantFrom('shop', 'site', 'site'),
    choice: fc.nat(999_999),
  }),
)

/** Converts a step to a command of fast-check, which checks the invariants after its action. */
export const toCommand = (
  step: Step,
  onStart: (step: Step) => void,
  canStart: () => boolean,
): fc.AsyncCommand<Oracle, undefined> => ({
  check: canStart,
  async run(oracle) {
    onStart(step)
    await ACTIONS[step.action][0](oracle, step.source, step.choice)
    oracle.markMoment()
    await oracle.check()
  },
})
