/** Tests the Redis driver against Valkey, which reports itself to old clients as Redis 7.2.4. */
import { realpathSync } from 'node:fs'
import { mkdtemp, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { dirname, join } from 'node:path'
import { describe, expect, it } from 'vitest'
import { findProgram, lookUpProgram } from '../../../scripts/toolbox/find.ts'
import { startValkey } from '../../../scripts/toolbox/valkey.ts'
import { createDoctorRecorder } from '../../../src/monitoring/doctor/report.ts'
import { checkTools } from '../../../src/monitoring/doctor/tools.ts'
import type { Config } from '../../../src/config/schema.ts'
import { describeDriver, nextRequest, openRepository, takePoint } from '../../conformance/driver.ts'
import { bindInPlace } from '../../support/bound-in-place.ts'
import { openHarness } from '../../support/redis-harness.ts'
import { ask, contentsOf, fillRedis, redisConfig, redisDriver } from '../../support/redis.ts'

const PROGRAMS = (['valkey-8', 'valkey-server'] as const).filter(lookUpProgram)

describe.each(PROGRAMS)('%s', (program) => {
  // valkey-check-rdb is the server binary under another name.
  const folder = dirname(realpathSync(findProgram(program)))
  const programs = {
    server: join(folder, 'valkey-server'),
    cli: join(folder, 'valkey-cli'),
    checkRdb: join(folder, 'valkey-check-rdb'),
  }
  // Run the driver contract for the newest version only. The restore in place test below backs up, restores and
  // verifies with each version.
  if (program === PROGRAMS.at(-1))
    describeDriver(program, () => openHarness({ start: () => startValkey({}, program), programs }))

  it('doctor accepts its programs and rejects a checkRdb program that always fails', async () => {
    const failed = async (checkRdb: string) => {
      const checks = createDoctorRecorder('tools')
      const sources = { cache: redisConfig('redis://127.0.0.1', tmpdir(), { programs: { ...programs, checkRdb } }) }
      await checkTools(
        { sources, servers: {}, repositories: {}, failoverGroups: {}, applications: {} } as unknown as Config,
        checks,
      )
      return checks.all.filter(({ ok }) => !ok).map(({ object }) => object)
    }
    expect([await failed(programs.checkRdb), await failed('false')]).toEqual([[], ['false']])
  })

  it('is restored in place with Valkey programs but not Redis ones', async () => {
    const server = await startValkey({ args: ['--repl-diskless-sync-delay', '0'] }, program)
    const dir = await mkdtemp(join(tmpdir(), 'hfv-'))
    const repository = await openRepository()
    try {
      await fillRedis(server.url)
      const before = await contentsOf(server.url)
      const driver = redisDriver(redisConfig(server.url, dir, { programs }))
      const manifest = await takePoint(driver, repository, nextRequest())
      expect(manifest.versions).toMatchObject({ valkey: expect.stringMatching(/^(8\.1|9\.)/) })
      await ask(server.url, 'FLUSHALL')
      const live = bindInPlace(driver, repository, join(dir, 'restore-1'))
      const confirm = await live.fingerprint()
      const redis = redisDriver(redisConfig(server.url, dir))
      await expect(bindInPlace(redis, repository, dir).check(manifest, confirm)).rejects.toThrow(
        /the live server is valkey .* is redis/,
      )
      await live.check(manifest, confirm)
      const swapped = await live.commit(manifest, confirm, (await live.stage(manifest)).staged)
      expect(swapped.warnings).toBeUndefined()
      expect(await contentsOf(server.url)).toBe(before)
    } finally {
      await server.stop()
      for (const one of [dir, repository.dir]) await rm(one, { recursive: true, force: true })
    }
  })
})
