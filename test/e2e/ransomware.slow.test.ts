/** Plays a thief who has the key of a bucket with object lock, and then runs the commands of docs/ransomware.md. */
import { readFile, rm, writeFile } from 'node:fs/promises'
import { dirname, join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { createCleanup } from '../../scripts/quickstart/stack.ts'
import { openFiles } from '../../scripts/sources/files.ts'
import type { OpenSample, SampleSource } from '../../scripts/sources/sample.ts'
import { type Cluster, createAccessibleTempDir, createCluster } from '../../scripts/toolbox/postgres.ts'
import { startS3 } from '../../scripts/toolbox/s3.ts'
import { answer, holdfast, refusal } from '../support/cli.ts'
import { type FlakyProxy, startFlakyProxy } from '../support/flaky-proxy.ts'
import { callService, pgService } from '../support/pg-service.ts'
import { dropTemplates } from '../support/physical.ts'
import { type HttpReceiver, startHttpReceiver } from '../support/receivers.ts'
import { withClient } from '../support/session.ts'
import { openSourceStack, type SourceStack } from '../support/source-stack.ts'
import { createVersionedBucket, markTime } from '../support/thief.ts'
import { ARCHIVE, archiveCommand, giveToPostgres, switchWalAndAwaitArchive } from '../support/wal-shipping.ts'

const cleanup = createCleanup()
let dir: string
let stack: SourceStack
let pager: HttpReceiver
let thief: Awaited<ReturnType<typeof createVersionedBucket>>
let proxy: FlakyProxy
let cluster: Cluster

/** A cluster that archives nothing until it gets an `archive_command`. It has only the fields that the stack uses. */
const openCluster: OpenSample = async (dir) => {
  cluster = await createCluster({
    dir: join(dir, 'primary'),
    settings: { archive_mode: 'on', autovacuum: 'off' },
    initdb: ['--wal-segsize=1'],
  })
  await dropTemplates(cluster)
  const { dataDir, binDir } = cluster
  const service = pgService(dataDir, '', binDir)
  const site = { host: 'here', connection: cluster.connection(), dataDir, binDir, service }
  const config = {
    ...site,
    engine: 'basebackup',
    wal: { archive: ARCHIVE },
    startFast: true,
    trialStart: false,
  }
  const close = () => callService(service.stop).then(() => cluster.destroy())
  return { driver: 'postgres-physical', config, env: {}, close } as unknown as SampleSource
}

beforeAll(async () => {
  dir = await createAccessibleTempDir('holdfast-thief-')
  cleanup.add(() => rm(dir, { recursive: true, force: true }))
  const s3 = await startS3({ tls: false })
  cleanup.add(() => s3.stop())
  thief = await createVersionedBucket(s3, 'backups')
  cleanup.add(async () => thief.close())
  pager = await startHttpReceiver()
  cleanup.add(() => pager.close())
  proxy = await startFlakyProxy(s3.endpoint)
  cleanup.add(() => proxy.stop())
  const hot: Record<string, string> = { type: 's3', bucket: 'backups', endpoint: proxy.endpoint }
  for (const name of ['accessKeyId', 'secretAccessKey'] as const) {
    await writeFile(join(dir, name), s3[name])
    hot[name] = `\${file:${join(dir, name)}}`
  }
  const notifications = { channels: { pager: { type: 'webhook', url: pager.url } }, allowPrivateAddresses: true }
  const repositories = { hot, local: { type: 'folder', path: join(dir, 'local') } }
  const archives = { log: { repository: 'hot' }, plain: { repository: 'local' }, [ARCHIVE]: { repository: 'hot' } }
  const sets = { both: { sources: ['orders', 'cluster'], order: 'dependency' } }
  stack = await openSourceStack(
    { orders: openFiles, cluster: openCluster },
    { repositories, sets, sections: { notifications, archives } },
  )
  cleanup.add(() => stack.close())
})
afterAll(() => cleanup.end())

const withConfig = (command: string) => ['--config', stack.configFile, ...command.split(' ')]
const listIds = async (options = '') =>
  (await answer<{ points: { id: string }[] }>(withConfig(`point list orders${options}`))).points.map(({ id }) => id)
const getLiveFolder = () => join(dirname(stack.configFile), 'orders/config')
const readMarker = (folder: string) => readFile(join(folder, 'marker'), 'utf8')

async function backUp(marker: string): Promise<string> {
  await writeFile(join(getLiveFolder(), 'marker'), marker)
  return (await answer<{ id: string }>(withConfig('backup orders --verify full'))).id
}

/** Runs the commands of a code block of the guide, and returns their JSON results. */
async function runGuide(block: string, variables: Record<string, string> = {}, exitCode = 0) {
  const guide = await readFile(new URL('../../docs/ransomware.md', import.meta.url), 'utf8')
  const lines = new RegExp(`\`\`\`sh ${block}\n([^\`]+)`).exec(guide)?.[1]?.trim().split('\n') ?? []
  expect(lines, block).not.toEqual([])
  const results: Record<string, unknown>[] = []
  for (const line of lines) {
    const command = line.replace(/^ *holdfast /, '').replace(/"\$(\w+)"/g, (_, name: string) => variables[name] ?? '')
    results.push(await answer(withConfig(command), exitCode))
  }
  return results
}

/**
 * Expects a P1, follows the guide, and expects these recovery points afterwards. `marker` is the content of the newest.
 */
async function recover(ids: string[], marker: string) {
  pager.received.length = 0
  await stack.run('notify', { repeatFor: '0s' })
  const urgent = pager.received.map(({ body }) => body).filter(({ severity }) => severity === 'P1')
  expect(JSON.stringify(urgent)).toContain('holdfast repository undelete hot')

  const versions = await thief.listVersionIds()
  const [preview] = await runGuide('preview', {}, 9)
  expect(await thief.listVersionIds()).toEqual(versions)
  const variables = { TIME: String(preview?.['asOf']), FOLDER: join(dir, marker) }
  expect(await runGuide('read', variables)).toMatchObject([{ points: ids.map((id) => ({ id })) }, { id: ids.at(-1) }])
  expect(await runGuide('undelete', variables)).toMatchObject([{ isPreview: false }])
  expect(await runGuide('undelete', variables)).toMatchObject([{ changes: [] }])
  expect(await thief.listVersionIds()).toEqual(expect.arrayContaining(versions))
  expect(await listIds()).toEqual(ids)
  const restored = (await runGuide('restore')).at(-1)
  expect(await readMarker(String(restored?.['connection']))).toBe(marker)
}

it('a thief hides only the newest recovery point', async () => {
  const ids = [await backUp('older'), await backUp('newest')]
  const asOf = await markTime()
  await thief.hide(`holdfast/v1/orders/${ids[1]}/manifest.json`)

  const { next } = await refusal(withConfig(`restore orders ${ids[1]}`))
  expect(next).toMatch(/holdfast repository undelete hot --as-of \d{4}-/)
  const restored = await answer(withConfig(`restore orders --as-of ${asOf}`))
  expect(await readMarker(String(restored['connection']))).toBe('newest')
  // The worker must not have taken the view for the present.
  expect(await refusal(withConfig(`verify orders ${ids[1]}`))).toMatchObject({ code: 'NOT_FOUND' })
  await recover(ids, 'newest')
})

it('a thief overwrites and hides everything, and adds records', async () => {
  await backUp('last')
  const ids = await listIds()
  await writeFile(join(dir, 'segment'), 'WAL marker')
  await answer(withConfig(`wal push log ${join(dir, 'segment')}`))
  const asOf = await markTime()
  const keys = await thief.listKeys()
  for (const key of keys.filter((key) => key.includes('/data/'))) await thief.overwrite(key)
  expect((await refusal(withConfig('verify orders --depth list'))).message).toContain(
    'holdfast repository undelete hot --as-of',
  )
  for (const key of keys) await thief.hide(key)
  await thief.overwrite('holdfast-repository.json')
  await thief.overwrite(`holdfast/v1/orders/${ids.at(-1)}/verifications/20990101T000000000Z.json`)

  for (const command of [
    'restore orders',
    `restore orders --offline --repository hot --into ${dir}/none`,
    'repository attach hot',
  ])
    expect((await refusal(withConfig(command))).next, command).toContain('holdfast repository undelete hot --as-of')
  expect((await holdfast(withConfig('point list orders'))).stdout).toContain('holdfast repository undelete hot --as-of')
  expect(await listIds(` --as-of ${asOf}`)).toEqual(ids)
  await answer(withConfig(`wal fetch log segment ${dir}/earlier --as-of ${asOf}`))

  await recover(ids, 'last')
  await answer(withConfig(`wal fetch log segment ${dir}/current`))
  for (const name of ['earlier', 'current']) expect(await readFile(join(dir, name), 'utf8')).toBe('WAL marker')
})

it('a restore in place reads the earlier state, and stores its safety backup in the present', async () => {
  const id = await backUp('hidden')
  const asOf = await markTime()
  await thief.hide(`holdfast/v1/orders/${id}/manifest.json`)
  await writeFile(join(getLiveFolder(), 'marker'), 'encrypted')
  const { workflowId, confirm } = await answer<Record<string, string>>(
    withConfig(`restore orders --in-place --as-of ${asOf}`),
    9,
  )
  await holdfast(withConfig(String(confirm).replace('holdfast ', '')))
  const { safetyBackup } = await stack.client.workflow.getHandle(String(workflowId)).result()
  expect(await readMarker(getLiveFolder())).toBe('hidden')
  expect(await listIds()).toContain(safetyBackup)
})

it('a folder has no earlier state, and says so', async () => {
  for (const command of ['wal list plain --as-of 2026-01-15T12:00:00Z', 'repository undelete local'])
    expect(await refusal(withConfig(command))).toMatchObject({
      code: 'STORE_UNSUPPORTED',
      message: expect.stringContaining(`${dir}/local keeps no older versions`),
    })
})

describe('a set with a cluster', () => {
  const NOTES = 'select note from notes'
  const EARLIER = [{ note: 'in the backup' }, { note: 'in the WAL' }]
  let asOf: string
  const hide = async (pattern: RegExp) => {
    for (const key of await thief.listKeys()) if (pattern.test(key)) await thief.hide(key)
  }
  const archiveNote = async (note: string) => {
    await cluster.query(`insert into notes values ('${note}')`)
    await switchWalAndAwaitArchive(cluster)
  }
  async function restoreSet(options = '') {
    const { workflowId, confirm } = await answer<Record<string, string>>(withConfig(`set restore both${options}`), 9)
    await holdfast(withConfig(String(confirm).replace('holdfast ', '')))
    return stack.client.workflow.getHandle(String(workflowId)).result()
  }
  const expectInPlaceRefused = async (reason: string) =>
    expect(await refusal(withConfig(`restore cluster --in-place --as-of ${asOf}`))).toMatchObject({
      message: expect.stringContaining(reason),
      next: expect.stringContaining('holdfast repository undelete'),
    })

  beforeAll(async () => {
    await giveToPostgres(join(dirname(stack.configFile), 'keys'))
    await cluster.query(`alter system set archive_command = $$${archiveCommand(stack.configFile)}$$`)
    await cluster.query(`select pg_reload_conf(); create table notes as select 'in the backup' as note`)
    await writeFile(join(getLiveFolder(), 'marker'), 'in the set')
    await answer(withConfig('backup --set both'))
    await archiveNote('in the WAL')
    asOf = await markTime()
    await archiveNote('encrypted')
    await writeFile(join(getLiveFolder(), 'marker'), 'encrypted')
  })

  it('a point-in-time recovery replays hidden WAL up to that time, but a restore in place is refused', async () => {
    await hide(new RegExp(`/(cluster|${ARCHIVE})/`))
    const { connection } = await answer<{ connection: string }>(
      withConfig(`restore cluster --target end-of-log --as-of ${asOf}`),
    )
    expect((await withClient(connection, {}, (client) => client.query(NOTES))).rows).toEqual(EARLIER)
    await expectInPlaceRefused('its WAL archive is hidden')
    await runGuide('undelete', { TIME: asOf })
  })

  it('a run searches for hidden objects once, although both of its children fail', async () => {
    await hide(/manifest\.json$/)
    proxy.requests.length = 0
    const failure = await restoreSet().catch((error: Error) => error.cause)
    expect(failure).toMatchObject({
      type: 'SET_INCOMPLETE',
      message: expect.stringMatching(/orders was not restored.*cluster was not restored/s),
    })
    expect(proxy.requests.filter((request) => /prefix=holdfast%2F&versions/.test(request))).toHaveLength(1)
  })

  it('a hidden set is restored in place, and the new timeline cannot be reused', async () => {
    await hide(/(manifest|_both)\.json$/)
    expect(await refusal(withConfig('set restore both'))).toMatchObject({
      code: 'INTEGRITY',
      next: expect.stringContaining('undelete'),
    })
    expect(await restoreSet(` --as-of ${asOf}`)).toMatchObject({ warnings: [] })
    expect(await readMarker(getLiveFolder())).toBe('in the set')
    expect(await cluster.query(NOTES)).toEqual(EARLIER)
    await expectInPlaceRefused('its WAL archive has a later timeline')
  })
})
