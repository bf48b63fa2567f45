/**
 * Tests that the periodic checks leave a server alone that suspends when it is idle. A role makes a real PostgreSQL
 * server look like Neon.
 */
import { mkdtemp, rm } from 'node:fs/promises'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { expect, it, onTestFinished, vi } from 'vitest'
import { createCluster } from '../../scripts/toolbox/postgres.ts'
import { loadConfig } from '../../src/config/load.ts'
import { listWrittenSources } from '../../src/config/discovery/server-sources.ts'
import { createUnlistedDatabaseFinder } from '../../src/monitoring/status/unlisted-databases.ts'
import { discoverDatabases } from '../../src/config/discovery/discover-databases.ts'
import { openServices } from '../../workers/services.ts'
import { holdfast } from '../support/cli.ts'

const MINUTE = 60_000

/**
 * Returns a function that lists the databases which the periodic check of this kind of configuration knows, apart from
 * `shop`.
 */
const CHECKS = {
  async 'a server source'(file: string) {
    let config = await loadConfig(file)
    const services = openServices({ ...config, sources: listWrittenSources(config) })
    onTestFinished(services.close)
    return async () => {
      ;({ config } = await discoverDatabases(config, services))
      return [...(config.discovered?.keys() ?? [])].filter((source) => source !== 'shop')
    }
  },
  async 'sources that are listed one by one'(file: string) {
    const findUnlisted = createUnlistedDatabaseFinder(await loadConfig(file))
    return async () => (await findUnlisted()).flatMap(({ databases }) => databases)
  },
}

it.each(Object.keys(CHECKS) as (keyof typeof CHECKS)[])(
  'with %s, a suspending server is asked once an hour',
  async (kind) => {
    const [cluster, dir] = [
      await createCluster({ dbname: 'shop' }),
      await mkdtemp(join(tmpdir(), 'holdfast-suspending-')),
    ]
    onTestFinished(async () => {
      vi.restoreAllMocks()
      await Promise.all([cluster.destroy(), rm(dir, { recursive: true })])
    })
    const file = join(dir, 'holdfast.yaml')
    const options = kind === 'a server source' ? [] : ['--one-by-one']
    expect(
      await holdfast(['init', '--config', file, '--connection', cluster.connection('shop'), ...options]),
    ).toMatchObject({ code: 0 })
    await cluster.query('create role neon_superuser; create role cloud_admin superuser')
    const check = await CHECKS[kind](file)
    const checkAfter = (minutes: number) => {
      const now = performance.now()
      vi.spyOn(performance, 'now').mockReturnValue(now + minutes * MINUTE)
      return check()
    }

    expect(await check()).toEqual([])
    await cluster.query('create database added')
    expect([await checkAfter(59), await checkAfter(2)]).toEqual([[], ['added']])
  },
)
