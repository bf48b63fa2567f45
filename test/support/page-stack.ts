/** The web page with a real PostgreSQL source named `shop`, a Temporal server and a worker. */
import { expect } from 'vitest'
import type { OpenSample } from '../../scripts/sources/sample.ts'
import { createCluster } from '../../scripts/toolbox/postgres.ts'
import { createToken } from '../../src/web/tokens.ts'
import { loadConfig } from '../../src/config/load.ts'
import { reconcileSchedules } from '../../src/temporal/schedules.ts'
import { startWebServer } from '../../src/web/listen.ts'
import { openServices } from '../../workers/services.ts'
import { watchApi } from './api-contract.ts'
import { openSourceStack } from './source-stack.ts'

export type PageStack = Awaited<ReturnType<typeof openPageStack>>

/**
 * The source has a table `orders` with 1,000 rows. `tokens` has a viewer (`vi`), an operator (`op`), an admin and an
 * agent (`bot`).
 */
export async function openPageStack() {
  const cluster = await createCluster({ dbname: 'shop' })
  await cluster.query(
    'create table orders as select i as id, md5(i::text) as note from generate_series(1, 1000) i',
    'shop',
  )
  const openShop: OpenSample = async () => {
    const nothing = async () => {}
    return {
      driver: 'postgres-logical',
      config: { connection: cluster.connection('shop') },
      env: {},
      contents: async () => JSON.stringify(await cluster.query('select count(*) from orders', 'shop')),
      change: nothing,
      destroy: nothing,
      leftovers: async () => [],
      close: () => cluster.destroy(),
    }
  }
  const stack = await openSourceStack({ shop: openShop })
  const config = await loadConfig(stack.configFile)
  const { tokensFile } = config.access
  const tokens = {
    vi: await createToken(tokensFile, { name: 'vi', role: 'viewer' }),
    op: await createToken(tokensFile, { name: 'op', role: 'operator' }),
    admin: await createToken(tokensFile, { name: 'ana', role: 'admin' }),
    bot: await createToken(tokensFile, { name: 'bot', role: 'operator', agent: true }),
  }
  await reconcileSchedules(stack.client, config, { dryRun: false })
  const api = watchApi()
  const page = await startWebServer({ services: openServices(config), config, port: 0 })
  const close = async () => {
    api.stop()
    await page.stop().finally(() => stack.close())
    expect(api.violations, 'responses that differ from the OpenAPI document').toEqual([])
  }
  return { cluster, stack, page, tokens, close }
}
