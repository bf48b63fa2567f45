/**
 * Restores a cluster in place whose data directory is a mount point, and whose server sees it at another path, as in a
 * container. Needs root, for the mounts.
 */
import { chmod, chown, mkdir, readdir, readFile, rm, writeFile } from 'node:fs/promises'
import { join } from 'node:path'
import { afterAll, beforeAll, describe, expect, it } from 'vitest'
import { POSTGRES_BIN } from '../../../scripts/toolbox/postgres.ts'
import type { Manifest } from '../../../src/core/records/schemas.ts'
import { MOUNT_WORK_DIR } from '../../../src/drivers/postgres-physical/site-layout.ts'
import { readServerState } from '../../../src/postgres/server/server-state.ts'
import { run } from '../../../src/util/process/run.ts'
import { bindInPlace } from '../../support/bound-in-place.ts'
import { callService, pgService } from '../../support/pg-service.ts'
import { createPhysicalSource, openPhysicalSource, type PhysicalSource, STANZA } from '../../support/physical.ts'
import { archiveCommand } from '../../../scripts/toolbox/pgbackrest.ts'

describe.skipIf(process.getuid?.() !== 0)('a data directory on its own volume', () => {
  let source: PhysicalSource
  let manifest: Manifest
  let dataDir: string
  const call = async (program: string, ...args: string[]) => (await run({ program, args })).stdout
  const countOrders = async () => (await source.cluster.query('table orders')).length
  const open = (config: object = {}) =>
    bindInPlace(
      openPhysicalSource({ ...source.config, ...config }, source.cluster.connection()),
      source.artifacts,
      join(source.root, 'in-place'),
    )

  async function restore(live = open()) {
    const confirm = await live.fingerprint()
    await live.check(manifest, confirm)
    return live.commit(manifest, confirm, (await live.stage(manifest)).staged)
  }

  beforeAll(async () => {
    source = await createPhysicalSource({ live: true })
    dataDir = source.cluster.dataDir
    await source.cluster.stop()
    await call('mount', '--bind', dataDir, dataDir)
    await callService(pgService(dataDir).start)
    await source.cluster.query('create table orders as select 1 as id')
    manifest = await source.take('20260101_000000_full', 'full')
  })
  afterAll(async () => {
    await callService(pgService(dataDir).stop)
    await call('umount', '--lazy', dataDir)
    await source.destroy()
  })

  it('is replaced, and keeps the old cluster where no backup includes it', async () => {
    await source.cluster.query('insert into orders values (2)')
    const { keptAs = '', warnings } = await restore()
    expect([await countOrders(), warnings]).toEqual([1, undefined])
    expect(await call(join(POSTGRES_BIN, 'pg_controldata'), keptAs)).toMatch(/cluster state: +shut down/)

    await source.take('20260102_000000_full', 'full')
    const copy = join(source.root, 'copy')
    await call(join(POSTGRES_BIN, 'pg_basebackup'), '-d', source.cluster.connection(), '-D', copy, '--checkpoint=fast')
    expect(await call('find', join(source.root, 'repo'), copy, '-name', '*before*')).toBe('')
  })

  it('is filled if it is new, and empty again after a rollback', async () => {
    await callService(pgService(dataDir).stop)
    for (const name of await readdir(dataDir)) await rm(join(dataDir, name), { recursive: true })
    await chown(dataDir, 0, 0)
    await chmod(dataDir, 0o755)
    const broken = open({ service: { stop: ['true'], start: ['false'] } })
    await expect(restore(broken)).rejects.toMatchObject({ code: 'PROCESS_FAILED' })
    await broken.rollback(manifest)
    expect(await readdir(dataDir)).toEqual([])

    expect((await restore()).keptAs).toBeUndefined()
    expect(await countOrders()).toBe(1)
    expect(await readdir(dataDir)).not.toContain(MOUNT_WORK_DIR)
  })

  it('is refused beforehand if the worker lacks the start command, or would write as another user', async () => {
    const check = async (config: object) => open(config).check(manifest, await open().fingerprint())
    await expect(check({ service: { stop: ['true'], start: ['absent'] } })).rejects.toMatchObject({
      code: 'TOOL_MISSING',
    })
    await expect(check({ osUser: 'daemon' })).rejects.toThrow('belongs to the user ID')
  })

  it("recovers on a hidden server that has none of the worker's paths", async () => {
    const elsewhere = join(dataDir, '../elsewhere')
    await mkdir(elsewhere)
    const ownConfig = join(source.root, 'server.conf')
    await writeFile(ownConfig, (await readFile(source.configFile, 'utf8')).replace(dataDir, elsewhere))
    await source.cluster.query(`alter system set archive_command = '${archiveCommand(ownConfig, STANZA)}'`)
    const hide = `mount --bind ${dataDir} ${elsewhere}; mount -t tmpfs none ${dataDir}; mount --bind /dev/null ${source.configFile}`
    const start = [
      'unshare',
      '--mount',
      '--ipc',
      'sh',
      '-ec',
      `${hide}; exec "$@"`,
      'sh',
      ...pgService(elsewhere).start,
    ]
    // Like kubectl, this command returns before the server has stopped.
    const stop = ['sh', '-c', `kill -INT $(head -1 ${dataDir}/postmaster.pid)`]
    await callService(pgService(dataDir).stop)
    await callService(start)
    await source.cluster.query('insert into orders values (3)')
    expect(await readServerState(dataDir)).toBe('hidden')

    await expect(restore(open({ service: undefined }))).rejects.toMatchObject({ code: 'SOURCE_LOCKED' })
    expect((await restore(open({ service: { stop, start } }))).warnings).toBeUndefined()
    expect(await countOrders()).toBe(1)
  })
})
