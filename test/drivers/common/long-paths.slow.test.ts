/** Tests restored instances in a directory whose path exceeds the socket path limit, as on a Kubernetes volume. */
import { existsSync } from 'node:fs'
import { lstat, rm, symlink } from 'node:fs/promises'
import { join } from 'node:path'
import { afterEach, beforeEach, expect, it, onTestFinished } from 'vitest'
import { POSTGRES_BIN, createAccessibleTempDir } from '../../../scripts/toolbox/postgres.ts'
import { createMarkedDir, shortPath } from '../../../src/driver-kit/scratch-dir.ts'
import { withClient } from '../../../src/postgres/connection/client.ts'
import {
  destroyInstance,
  initScratchCluster,
  makeScratchFolder,
  scratchSocketDir,
  startInstance,
  stopInstance,
} from '../../../src/postgres/instance/isolated-instance.ts'
import { ensureScratch, startScratch, withScratch } from '../../../src/drivers/redis/restore.ts'
import { SCRATCH_USER } from '../../../src/util/process/launch.ts'
import { REDIS_PROGRAMS } from '../../support/redis.ts'

let root: string
let dir: string
beforeEach(async () => {
  root = await createAccessibleTempDir('hf-long-')
  dir = join(root, 'volume-'.repeat(20))
})
afterEach(async () => {
  await destroyInstance(dir)
  await rm(root, { recursive: true })
})
const redis = () => ({ dir, config: { programs: REDIS_PROGRAMS(), modules: [] } })

it('PostgreSQL is reachable under a long path after /tmp is cleaned, and destroy removes the symlink', async () => {
  const instance = { dataDir: join(dir, 'data'), binDir: POSTGRES_BIN }
  await makeScratchFolder(dir, SCRATCH_USER)
  await initScratchCluster(dir, instance.binDir, ['-N', '-U', 'postgres'])
  await startInstance(instance)
  await stopInstance(instance)
  await rm(shortPath(dir))
  await startInstance(instance)
  const { rows } = await withClient(`host=${scratchSocketDir(dir)} user=postgres dbname=postgres`, {}, (client) =>
    client.query('show data_directory'),
  )
  expect(rows).toEqual([{ data_directory: instance.dataDir }])
  await destroyInstance(dir)
  await expect(lstat(shortPath(dir))).rejects.toMatchObject({ code: 'ENOENT' })
})

it('Redis is reachable under a long path after /tmp is cleaned', async () => {
  await createMarkedDir(dir)
  await startScratch(redis(), { databases: 1 })
  await rm(shortPath(dir))
  await ensureScratch(redis())
  expect(await withScratch(dir, (client) => client.ping())).toBe('PONG')
})

it('a short-path symlink with an unexpected target is neither followed nor deleted', async () => {
  await symlink(root, shortPath(dir))
  onTestFinished(() => rm(shortPath(dir)))
  await createMarkedDir(dir)
  await expect(startScratch(redis(), { databases: 1 })).rejects.toMatchObject({ code: 'CONFIG_INVALID' })
  expect(existsSync(shortPath(dir))).toBe(true)
})
